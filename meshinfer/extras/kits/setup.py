"""The steps of a kit's installer that need an installed meshinfer. `system.kit.installation` runs them.

    engines SOURCE SCRATCH EARLIER            in the new environment, before it replaces the environment EARLIER
    home SOURCE SCRATCH COMMAND [OPTION…]     afterwards: copies the join code, the models and the kit into the home

SOURCE is the kit's folder or URL. SCRATCH is a temporary folder with the kit's file list and this system's software.
"""

from __future__ import annotations

import sys
from pathlib import Path

import typer

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.output.terminal import printable
from meshinfer.extras.kits.setup_engines import set_up_engines
from meshinfer.extras.kits.setup_home import set_up_home
from meshinfer.system.kit.contents import KitSource
from meshinfer.system.terminal import use_any_encoding


def main(step: str, place: str, scratch: str, subject: str, *options: str) -> None:
    use_any_encoding()
    try:
        source, contents = KitSource(place), KitSource(scratch).contents()
        if step == "engines":
            set_up_engines(source, contents, Path(scratch), Path(subject))
        else:
            sys.exit(not set_up_home(source, contents, Path(scratch), subject, options))
    except MeshinferError as error:
        sys.exit(printable(str(error)))
    except KeyboardInterrupt, typer.Abort:
        sys.exit(130)


if __name__ == "__main__":
    main(*sys.argv[1:])
