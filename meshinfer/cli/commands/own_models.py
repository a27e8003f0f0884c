"""`meshinfer create` and `cp`: define named models that reuse existing weights with their own settings."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshinfer.base.decoding import decode_with_guess, guess_notice
from meshinfer.base.errors import BadInput, MeshinferError, UnknownModel
from meshinfer.base.ids import digest_hex
from meshinfer.cli.agent_client import delete, open_stream, post_and_wait
from meshinfer.cli.agents.agent_lookup import meant_model, mesh_names, store_of
from meshinfer.cli.model_files.pulling import get_model
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, ModelArgument, home_or_default
from meshinfer.cli.output.terminal import err, printable, warn
from meshinfer.system.file_names import typed_path

if TYPE_CHECKING:
    from meshinfer.models.modelfile import Modelfile

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_MAX_FILE_BYTES = 1024 * 1024

_NewName = Annotated[str, typer.Argument(metavar="NAME", help="The new name, such as `clerk` or `clerk:v2`.")]
_Share = Annotated[bool, typer.Option("--share", help="Show a private model to all laptops and clients.")]


def create(
    name: _NewName,
    file: Annotated[
        str, typer.Option("--file", "-f", metavar="FILE", help="The Modelfile; `-` reads standard input.")
    ] = "Modelfile",
    share: _Share = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Create a model from a Modelfile: a system prompt, a template and parameters on existing weights.

    The new model is available on every laptop, unless its name or its base is private.
    """
    from meshinfer.api.naming.model_names import own_name
    from meshinfer.api.ollama.options import clamping_notes
    from meshinfer.cli.conversation.autostart import is_home_agent, provide_agent, provide_model
    from meshinfer.models.modelfile import WEIGHTS_ONLY
    from meshinfer.models.sources.local_files import blob_digest

    name = own_name(name)
    modelfile, folder = _read(file)
    for note in (*modelfile.notes, *clamping_notes(modelfile.settings.options)):
        warn(note)
    path, named = _path_in(modelfile, folder), modelfile.base.removesuffix(WEIGHTS_ONLY)
    url, is_new = provide_agent(api, home, api_key), False
    try:
        # Import a local file under its own id, so that an Ollama blob is not mistaken for the Ollama model. A file in
        # the hub's cache is the exception: it keeps its repository's name.
        if path and is_home_agent(url, home) and not (blob_digest(path) and path.suffix):
            base, is_new = _store(path, home_or_default(home), api_key)
        elif not path and (known := mesh_names(url, api_key).exact(named)):
            # `exact` also finds weights that are hidden from model lists.
            base = known.name
        else:
            base = provide_model(str(path or named), url, api_key, home)
    except (BadInput, UnknownModel) as error:
        raise BadInput(f"{modelfile.places['FROM']}: {error.what}", expected=error.expected, do=error.do) from error
    settings, (template, renderer) = modelfile.settings, modelfile.settings.recipe or ("", "")
    body = {
        "model": name,
        "from": base + WEIGHTS_ONLY if path or named != modelfile.base else base,
        "messages": [{"role": role, "content": content} for role, content in settings.messages],
        "system": settings.system,
        "template": template,
        "renderer": renderer,
        "license": settings.license,
        "private": False if share else None,
    }
    post_and_wait(url, api_key, "/api/create", body | {"parameters": settings.options, "stream": False})
    # Hide the imported weights from model lists. Their files stay until the last model that uses them is deleted.
    if is_new:
        delete(url, api_key, f"/models/{base}")
    err.print(printable(f"Created {name} from {path or base}."), markup=False, soft_wrap=True)
    _say_if_private(url, api_key, name)


def copy(
    model: ModelArgument,
    name: _NewName,
    share: _Share = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Give a model another name, such as one that a program insists on. This takes no space."""
    from meshinfer.api.naming.model_names import own_name
    from meshinfer.cli.conversation.autostart import provide_agent

    name, url = own_name(name), provide_agent(api, home, api_key)
    source = meant_model(url, api_key, model).name
    # The response has no JSON body, so `post` cannot be used.
    body = {"source": source, "destination": name, **({"private": False} if share else {})}
    with open_stream(url, api_key, "POST", "/api/copy", body):
        err.print(
            f"All laptops and clients can use {name}." if share else f"Copied {source} to {name}.", soft_wrap=True
        )
    _say_if_private(url, api_key, name)


def _say_if_private(url: str, api_key: str, name: str) -> None:
    if (meant := mesh_names(url, api_key).exact(name)) and meant.is_private:
        err.print(f"It is private to this laptop. `meshinfer cp --share {name} {name}` shares it.", soft_wrap=True)


def _read(file: str) -> tuple[Modelfile, Path]:
    """Read and validate a Modelfile. Also returns the folder against which its relative paths are resolved."""
    from meshinfer.api.parameters.model_defaults import check_modelfile
    from meshinfer.models.modelfile import parse_modelfile

    if file == "-":
        called, folder, content = "standard input", Path(), sys.stdin.buffer.read(_MAX_FILE_BYTES + 1)
    else:
        path = Path(file)
        try:
            path = _as_saved(path / "Modelfile" if path.is_dir() else path)
            with path.open("rb") as opened:
                called, folder, content = str(path), path.parent, opened.read(_MAX_FILE_BYTES + 1)
        except OSError as error:
            raise BadInput(f"{path} cannot be read: {error.strerror}", do="name the Modelfile with -f") from error
    text, encoding = decode_with_guess(content)
    if len(content) > _MAX_FILE_BYTES or "\0" in text or text.startswith("{\\rtf"):
        raise BadInput(f"{called} is not a Modelfile", expected="plain text with a line `FROM MODEL`")
    if encoding:
        warn(guess_notice(called, encoding))
    modelfile = parse_modelfile(text, called)
    check_modelfile(modelfile)
    _check_template(modelfile)
    return modelfile, folder


def _check_template(modelfile: Modelfile) -> None:
    """Validate the Modelfile's TEMPLATE, so that an error appears before any weights are copied or downloaded."""
    from meshinfer.text.templates.ollama_templates import compiled_template

    template, renderer = modelfile.settings.recipe or ("", "")
    try:
        # Do not validate a Jinja template here: the agent accepts one if it is the model's own chat template.
        if template and not renderer and "{%" not in template:
            compiled_template(template)
    except BadInput as error:
        raise BadInput(f"{modelfile.places['TEMPLATE']}: {error.what}", do=error.do) from None


def _as_saved(path: Path) -> Path:
    """Find the file even if Notepad added `.txt` or its name differs in case, which Windows and macOS ignore."""
    if path.exists():
        return path
    like = (each for each in path.parent.iterdir() if each.name.lower().removesuffix(".txt") == path.name.lower())
    return min(like, default=path)


def _path_in(modelfile: Modelfile, folder: Path) -> Path | None:
    """The local file or folder in the Modelfile's FROM line, or None if FROM gives a model name."""
    from meshinfer.models.formats.filenames import CONFIG
    from meshinfer.models.formats.gguf import is_gguf
    from meshinfer.models.sources.hub_address import is_path

    named = typed_path(modelfile.base, folder)
    path = (folder / named).absolute()
    return path if is_path(named) or is_gguf(path) or (path / CONFIG).is_file() else None


def _store(path: Path, home: Path, api_key: str) -> tuple[str, bool]:
    """Import the model at `path`, and return its id and whether it is new.

    A changed file gets a new id, because other names may still use the old weights.
    """
    from meshinfer.models.ollama_names import id_part
    from meshinfer.models.progress import ProgressObserver
    from meshinfer.models.sources.choice import ChangingSource, is_same_place, locate, source_at

    file_name = path.resolve().name.removesuffix(".gguf")[:64]
    store, stem = store_of(home), "weights" if file_name.startswith("sha256-") else id_part(file_name) or "model"
    some_id, origin = locate(str(path), store, stem, local=True)
    source, state = source_at(some_id, origin), ""
    with suppress(MeshinferError, OSError):  # `get_model` reports the error below
        state = source.fingerprint(ProgressObserver(), None) if isinstance(source, ChangingSource) else ""
    same = (each for each in store.manifests() if is_same_place(each.origin, origin) and each.provenance.state == state)
    stored = [each.info.card.model_id for each in same]
    model_id = stored[0] if stored else f"{stem}-{digest_hex(os.fsencode(origin + state), length_bytes=3)}"
    return get_model(str(path), home, api_key, as_id=model_id).card.model_id, not stored
