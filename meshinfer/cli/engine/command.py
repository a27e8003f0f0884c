"""The commands `meshinfer engine list`, `install`, `retry` and `trust`."""

from __future__ import annotations

from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Annotated

import typer

from meshinfer.base.display import without_login
from meshinfer.base.errors import BadInput
from meshinfer.cli.engine.extras import INDEX_VARIABLE, await_announcement
from meshinfer.cli.options import ApiKeyOption, App, HomeOption, JsonOption, home_or_default
from meshinfer.cli.output.terminal import Table, out, print_json, printable
from meshinfer.models.formats.extras import LLAMA, LLAMA_VERSION
from meshinfer.system.native.llama_builds import LlamaBackend

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

app = App(help="List the engines, and install llama.cpp as a second one.", no_args_is_help=True)


@app.command("list")
def list_engines(as_json: JsonOption = False) -> None:
    """List the engines, and whether this machine has them."""
    from meshinfer.cli.engine.install import installed_backend
    from meshinfer.topology.engines import DEFAULT_ENGINE

    backend = installed_backend()
    mlx = next((each.version for each in metadata.distributions(name="mlx")), "")
    engines = [
        {"name": DEFAULT_ENGINE, "installed": bool(mlx), "version": mlx, "backend": ""},
        {"name": LLAMA, "installed": backend is not None, "version": LLAMA_VERSION, "backend": backend or ""},
    ]
    if as_json:
        print_json(engines)
        return
    table = Table("ENGINE", "HERE", "", folds=("",))
    table.add_row(DEFAULT_ENGINE, "yes" if mlx else "", f"MLX {mlx}")
    build = f"built for {backend}" if backend else "`meshinfer engine install` adds it"
    table.add_row(LLAMA, "yes" if backend else "", f"llama.cpp of llama-cpp-python {LLAMA_VERSION}; {build}")
    out.print(table, crop=False)


@app.command()
def install(
    name: Annotated[
        str, typer.Argument(metavar="[ENGINE]", help="llama, the only optional one.", show_default=False)
    ] = LLAMA,
    backend: Annotated[
        LlamaBackend | None,
        typer.Option("--backend", case_sensitive=False, help="Take this one, not the best that works here."),
    ] = None,
    compiles: Annotated[bool, typer.Option("--compile", help="Compile it, with the options in CMAKE_ARGS.")] = False,
    index: Annotated[
        str, typer.Option("--index", metavar="URL", envvar=INDEX_VARIABLE, help="A mirror of the wheel index.")
    ] = "",
    wheel: Annotated[
        Path | None, typer.Option("--wheel", metavar="FILE", exists=True, dir_okay=False, help="Install this wheel.")
    ] = None,
    home: HomeOption = None,
    api_key: ApiKeyOption = "",
    prebuilt: Annotated[
        bool, typer.Option("--prebuilt", help="Never compile llama.cpp: fail if no wheel works.")
    ] = False,
) -> None:
    """Install llama.cpp for this machine's GPU or CPU. A running agent uses it without a restart."""
    from meshinfer.cli.engine.install import install_file, install_llama
    from meshinfer.cli.engine.kernels import provide_kernels

    if name.casefold() not in {LLAMA, "llama.cpp"}:
        raise BadInput(f"there is no engine {name!r} to install", expected=f"{LLAMA}; MLX comes with meshinfer")
    if wheel and (backend or compiles):
        raise BadInput("--wheel together with --backend or --compile", expected="only one way to get it")
    if prebuilt and compiles:
        raise BadInput("--prebuilt together with --compile", expected="only one way to get it")
    if index and not index.startswith(("http://", "https://")):
        raise BadInput(
            f"the index {without_login(index)!r} is no URL", expected="one that begins with https:// or http://"
        )
    home = home_or_default(home)
    if wheel:
        installed = install_file(wheel)
    else:
        installed = install_llama(backend, index=index, compiles=compiles, home=home, may_compile=not prebuilt)
    provide_kernels(home, may_download=wheel is None)
    await_announcement(LLAMA, home, api_key)
    out.print(f"llama.cpp is installed, built for {installed}.")


@app.command()
def retry(home: HomeOption = None) -> None:
    """Try the GPUs again that have crashed, hung or computed wrong results."""
    from meshinfer.machine.verdicts import Verdicts

    verdicts = Verdicts(home_or_default(home))
    failed = [each.device for each in verdicts.trials() if each.failure]
    for device in failed:
        verdicts.forget(device)
        when = "" if device.engine == LLAMA else ", at the latest after `meshinfer restart`"
        out.print(printable(f"{device.name} is tried again with {device.backend}{when}."), soft_wrap=True)
    faults = [each for each in verdicts.checks() if each.fault]
    for verdict in faults:
        verdicts.forget(verdict.device, verdict.model_digest)
        text = f"{verdict.device.name} is checked again at the next load of {verdict.model_id}."
        out.print(printable(text), soft_wrap=True)
    if not (failed or faults):
        out.print("No device has failed with the present drivers.")


@app.command()
def trust(
    model: Annotated[str, typer.Argument(metavar="MODEL", help="The model that `meshinfer status` names.")],
    home: HomeOption = None,
) -> None:
    """Let a model use this machine's GPU although it failed the check. `meshinfer engine retry` undoes that."""
    from meshinfer.cli.agents.model_choice import model_among
    from meshinfer.machine.verdicts import Verdicts

    verdicts = Verdicts(home_or_default(home))
    faults = [each for each in verdicts.checks() if each.fault]
    model_id = model_among(model, {each.model_id for each in faults})
    if not (chosen := [each for each in faults if each.model_id == model_id]):
        raise BadInput(
            f"no GPU of this machine has failed the check with {model}",
            do="run this on the laptop that `meshinfer status` names",
        )
    for verdict in chosen:
        verdicts.save(replace(verdict, is_overruled=True))
        out.print(printable(f"{model_id} may use {verdict.device.name} from its next load."), soft_wrap=True)
