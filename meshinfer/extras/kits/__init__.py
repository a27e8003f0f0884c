"""Kits: folders that install meshinfer on a blank laptop of any system, without internet. Start with `sharing.py`.

    START-HERE.txt, install.*    what the user reads and runs
    kit.txt, software/           the list of files (`system.kit.contents`); the Pythons and the wheels
    models/, join-code.txt       only on a stick, and only on request

A kit is built in the folder `kit` of meshinfer's home, and is served or copied to a stick from there. A laptop that is
installed from a kit saves it in its own `kit` folder, so that it can share the kit too.

| file | content |
|---|---|
| `command.py` | `meshinfer share`: has a kit made, then serves it or leaves it in a folder |
| `server.py` | serves a kit, and a page with the install commands |
| `sharing.py` | what `meshinfer share` does with a kit: plans it, has it made, and writes it to a stick |
| `making.py` | collects the software, and says what it lacks |
| `repacking.py` | makes a kit for only this system from this laptop's packages, without internet; no laptop keeps it |
| `systems.py`, `packages.py`, `pythons.py` | the systems, their wheels, and their Pythons |
| `models.py` | the extras that its models need, and the systems that cannot run them |
| `install.sh`, `install.ps1` | unpack or find Python, and start `system.kit.installation` |
| `setup.py` | the installer's steps that need an installed meshinfer: `setup_engines.py` and `setup_home.py` |

- **One list names all software, with its SHA-256** (`system.kit.contents`). Every copy and the server follow that list.
  Models and the join code are not in it, so nothing passes them on by accident.
- **Trust starts at the typed line.** Its digest covers the script, which names the list's digest.
- **A laptop without a kit repacks its installed packages as one**, so there is one installer and one server. Such a kit
  has a Python only for Windows.
- **uv only resolves.** It lists each system's wheels for the locked versions. We download them, so that the size is known
  first and a download resumes. A wheel must have a hash of the lock file.
- **conda-forge's Python** exists for all four systems, runs from any folder, and brings the runtimes of Visual C++ and OpenMP.
- **meshinfer's wheel has the kernels of all systems**, so a laptop that makes a new kit of the same build needs no compiler.
- **An update builds a second environment**, tries it, and renames it into place. The `installer` library can write the
  final path into the commands' launchers, which pip and uv cannot.
- **Installers stop and start an installed release through `cli/updating.py`**, whose name and steps must stay.
"""
