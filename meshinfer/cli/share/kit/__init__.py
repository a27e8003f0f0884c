"""Kits: folders that install meshinfer on a blank laptop of any system, without internet. Start with `sharing.py`.

    START-HERE.txt, install.*    what the user reads and runs
    kit.txt, software/           the list of files (`system.kit.contents`); the Pythons and the wheels
    models/, join-code.txt       only on a stick, and only on request

A kit is built in the folder `kit` of meshinfer's home, and is served or copied to a stick from there. A laptop that is
installed from a kit saves it in its own `kit` folder, so that it can share the kit too.

| file | content |
|---|---|
| `sharing.py` | what `meshinfer share` does with a kit: plans it, has it made, and writes it to a stick |
| `making.py` | collects the software, and says what it lacks |
| `repacking.py` | makes a kit for only this system from this laptop's packages, without internet; no laptop keeps it |
| `systems.py`, `packages.py`, `pythons.py` | the systems, their wheels, and their Pythons |
| `models.py` | the extras that its models need, and the systems that cannot run them |
| `install.sh`, `install.ps1` | unpack or find Python, and start `system.kit.installation` |
| `setup.py` | the installer's steps that need an installed meshinfer: `setup_engines.py` and `setup_home.py` |
"""
