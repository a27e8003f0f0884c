"""`meshinfer share`: installs meshinfer on a laptop without internet.

| file | content |
|---|---|
| `wheels.py` | makes wheels of the installed packages: of meshinfer, and of all that it needs |
| `install.sh`, `fetch.py` | run on the other laptop, with nothing but its Python |
| `install.ps1` | the installer for Windows, which also installs from a clone or a release |
| `server.py` | serves the wheels and installers, and a page with the install command |
| `folder.py` | recognises the files of an earlier run |
| `kit/` | kits, which equip a blank laptop of any system |
| `command.py` | packs the files, then serves them or leaves them in a folder |

Start with `command.py`.
"""
