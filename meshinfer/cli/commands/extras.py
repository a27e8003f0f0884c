"""`meshinfer extras`: lists and installs the optional libraries that some models need."""

from __future__ import annotations

from typing import Annotated

import typer

from meshinfer.base.errors import BadInput
from meshinfer.cli.engine.extras import EXTRA_NAMES, add_extra
from meshinfer.cli.options import ApiKeyOption, App, HomeOption, JsonOption, home_or_default
from meshinfer.cli.output.terminal import Table, out, print_json
from meshinfer.models.formats.extras import LLAMA, VLM, installed_extras

_USES = {
    VLM: "for images, and for Qwen3.8-Flash-Next, Qwen 4, GLM-5.3-Flash, DeepSeek-V4 and Inkling 2",
    LLAMA: "a second engine, for any GGUF file and any GPU",
}

app = App(help="List and install optional libraries for further models.", no_args_is_help=True)


@app.command("list")
def list_extras(as_json: JsonOption = False) -> None:
    """List the extras, and whether this machine has them."""
    installed = installed_extras()
    abouts = {name: f"{EXTRA_NAMES[name]}, {use}" for name, use in _USES.items()}
    if as_json:
        print_json([{"name": name, "installed": name in installed, "about": about} for name, about in abouts.items()])
        return
    table = Table("EXTRA", "HERE", "", folds=("",))
    for name, about in abouts.items():
        table.add_row(name, "yes" if name in installed else "", about)
    out.print(table, crop=False)


@app.command()
def install(
    name: Annotated[str, typer.Argument(metavar="EXTRA", help="A name from `meshinfer extras list`.")],
    home: HomeOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Install an extra on this machine, with pip or uv. A running agent uses it without a restart."""
    if name not in EXTRA_NAMES:
        raise BadInput(f"there is no extra {name!r}", expected=" or ".join(EXTRA_NAMES))
    if name not in installed_extras():
        add_extra(name, home_or_default(home), api_key)
    out.print(f"The extra {name} is installed.")
