"""`meshinfer share`: installs meshinfer on a laptop without internet.

| file | content |
|---|---|
| `command.py` | has a kit made, then serves it or leaves it in a folder |
| `kit/` | makes kits, and holds their installers |
| `server.py` | serves a kit, and a page with the install commands |
| `wheels.py` | makes wheels of installed packages: of meshinfer, and of all that it needs |
| `folder.py` | recognises the files that an earlier release wrote instead of a kit |

Start with `command.py`.
"""
