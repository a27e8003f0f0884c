"""Options that several commands share, and parsers for their values.

An invalid value counts as an invalid command line (exit code 2), not as a failed command.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, cast
from urllib.parse import urlsplit

import typer
from typer.core import TyperCommand, TyperGroup

from meshinfer.base.display import with_masked_login
from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.base.pasted import bare_key, bare_value
from meshinfer.base.units import parse_duration, parse_memory, parse_time_limit, parse_tokens
from meshinfer.cli.agent_client import login_key, take_login
from meshinfer.cli.configuration.settings import seconds_or_zero
from meshinfer.cli.configuration.settings_file import stored_api_key
from meshinfer.cli.output.terminal import show_details
from meshinfer.cli.shell_completion import mesh_models
from meshinfer.config import Settings, default_home
from meshinfer.system.file_names import checked_path, typed_path
from meshinfer.topology.engines import ENGINE_CHOICES, parse_engine_choice
from meshinfer.topology.kv_format import parse_kv_choice
from meshinfer.transport.home_lock import api_of


class App(typer.Typer):
    """A typer app with plainer help: `--json` instead of `--json <bool>`, and `MODEL` instead of `{MODEL}`."""

    def command(self, name: str | None = None, **settings: Any) -> Any:
        return super().command(name, cls=PlainCommand, **settings)


class PlainCommand(TyperCommand):
    """A command whose help omits typer's type names and adapts to narrow terminals."""

    def get_params(self, ctx: Any) -> Any:
        return _taking_pasted(_without_types(super().get_params(ctx)))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Use click's two-column help if the option names in typer's table would fill half the terminal's width."""
        options = [each for each in self.get_params(ctx) if each.param_type_name == "option"]
        cells = ((",".join(each.opts), ",".join(each.secondary_opts), each.metavar or "") for each in options)
        if 2 * sum(max(map(len, column)) for column in zip(*cells, strict=True)) < shutil.get_terminal_size().columns:
            super().format_help(ctx, formatter)
            return
        self.format_usage(ctx, formatter)
        self.format_help_text(ctx, formatter)
        panels: dict[str, list[tuple[str, str]]] = {}
        for each in self.get_params(ctx):
            if record := each.get_help_record(ctx):
                panel = getattr(each, "rich_help_panel", None) or f"{each.param_type_name.title()}s"
                panels.setdefault(panel, []).append(record)
        for panel, records in panels.items():
            with formatter.section(panel):
                formatter.write_dl(records, col_max=20)
        self.format_epilog(ctx, formatter)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        return [piece.replace("{", "").replace("}", "") for piece in super().collect_usage_pieces(ctx)]


class PlainGroup(TyperGroup):
    """A group of subcommands whose help omits typer's type names."""

    def get_params(self, ctx: Any) -> Any:
        return _taking_pasted(_without_types(super().get_params(ctx)))


def bounds(lowest: float, highest: float | None = None) -> dict[str, Any]:
    """The arguments of `typer.Option` that limit a number, inclusively.

    Typer 0.34 prefers `ge` and `le`. The older names also work in a clone that was pulled but not installed again.
    """
    return {"min": lowest, "max": highest}


def _without_types(parameters: Any) -> Any:
    for each in parameters:
        if each.param_type_name == "argument":
            each.display_type_rich = _nothing
        elif each.metavar is None:
            each.metavar = "" if each.is_flag or each.count else "N"
    return parameters


_AS_TYPED = frozenset({"PROMPT", "TEXT", "VALUE", "ARGUMENTS", "OPTIONS OF UP"})
"""Metavars of free text, and of values that another parser gets."""
_MAYBE_PATH = re.compile(r"FILE|FOLDER|PATH|MODEL|WHAT|SCHEMA|^A B$")


def _taking_pasted(parameters: Any) -> Any:
    """Clean each value before typer converts and checks it. The metavar says whether it is a path, a key or text."""
    for each in parameters:
        if each.metavar not in _AS_TYPED:
            each.process_value = partial(_process_pasted, each)
    return parameters


def _process_pasted(parameter: Any, ctx: Any, value: Any) -> Any:
    def clean(given: Any) -> Any:
        metavar = parameter.metavar or ""
        if not isinstance(given, str) or given.lstrip().startswith("{"):  # a JSON schema may have `$ref`
            return given
        if metavar == "DIRECTORY":  # it may be created, so an unset variable must not become its name
            return reads(checked_path, metavar)(given)
        return (typed_path if _MAYBE_PATH.search(metavar) else bare_key if metavar == "KEY" else bare_value)(given)

    if isinstance(value, list | tuple):
        value = tuple(map(clean, cast(Iterable[Any], value)))
    elif isinstance(value, str) and value:
        value = clean(value) or parameter.get_default(ctx)  # a blank variable counts as unset
    return type(parameter).process_value(parameter, ctx, value)


def _nothing(ctx: Any) -> None:
    """Replacement for typer's `display_type_rich` that hides an argument's type in the help."""


DEFAULT_API_PORT = Settings.api_port
DEFAULT_API_URL = f"http://127.0.0.1:{DEFAULT_API_PORT}"
_CLIENT_PATH = re.compile(r"(/v1(/chat/completions|/completions|/models|/responses|/messages|/embeddings)?|/docs)?/*$")
"""Matches the path to strip from a pasted API address: an OpenAI client's `/v1…` suffix, or `/docs`."""


def reads[Value](parse: Callable[[str], Value], named: str) -> Callable[[str], Value]:
    def read(text: str) -> Value:
        try:
            return parse(text)
        except BadInput as error:
            raise typer.BadParameter(str(error)) from error

    read.__name__ = named  # shown as the type in `--help`
    return read


def _memory_text(text: str) -> str:
    from meshinfer.system.hardware.memory import total_bytes  # noqa: PLC0415 - only where a size is given

    parse_memory(text, total_bytes())
    return text


memory_text = reads(_memory_text, "SIZE")
"""Validates a memory amount but keeps it as text, because percentages and sizes are treated differently."""


def token_count(given: str | int) -> int:
    """Parse a positive token count such as `4096` or `32k`. An int is accepted, as typer passes defaults here too."""
    with suppress(ValueError):
        if (count := parse_tokens(str(given))) >= 1:
            return count
    raise typer.BadParameter(f"expected a number of tokens such as 4096 or 32k, not {given!r:.40}")


duration = reads(parse_duration, "DURATION")
time_limit = reads(parse_time_limit, "DURATION")
time_setting = reads(seconds_or_zero, "DURATION")


def api_url(text: str) -> str:
    """Convert an agent's address into its API URL. `text` may be a URL, `host:port`, a host or a port.

    Raises:
        BadInput: it is none of these.
    """
    given = bare_value(text)
    if not given:
        return ""
    if re.fullmatch(r":?\d+", given, re.ASCII):
        address = f"127.0.0.1:{given.removeprefix(':')}"
    elif given.count(":") > 1 and re.fullmatch(r"[0-9a-fA-F:.]+", given):
        address = f"[{given}]"  # a bare IPv6 address needs brackets in a URL
    else:
        address = given
    url = address if "://" in address else f"http://{address}"
    try:
        parts = urlsplit(url)
        is_valid = (
            parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0 and not re.search(r"\s", url)
        )
    except ValueError:  # a port above 65535, or a malformed IPv6 address
        parts, is_valid = None, False
    if parts is None or not is_valid:
        raise BadInput(
            f"{with_masked_login(text).partition('?')[0]!r} is not an address of an agent",
            expected=f"http://HOST:PORT, HOST:PORT or HOST, such as {DEFAULT_API_URL}",
            do="`meshinfer up` prints the address as API; check --api and MESHINFER_API",
        )
    # Add the default port only without a scheme. A full URL may mean a proxy on port 443.
    port = "" if parts.port or "://" in address else f":{DEFAULT_API_PORT}"
    return f"{parts.scheme}://{parts.netloc.rstrip(':')}{port}{_CLIENT_PATH.sub('', parts.path, count=1)}"


def peer_addresses(given: Iterable[str]) -> tuple[str, ...]:
    """Split `--peer` values into addresses. A value may hold several, as copied from the output of `meshinfer up`."""
    return tuple(address for text in given for address in re.split(r"[,+\s]+", text) if address)


def _model_id(text: str) -> ModelId:
    from meshinfer.models.catalogue import parse_model_name  # noqa: PLC0415 - takes 0.2 s, which `--help` can save

    return parse_model_name(text)


model_id = reads(_model_id, "MODEL")


def _model_name(text: str) -> str:
    """Validate a full or partial model name, and keep it as typed. It is resolved later, against the mesh."""
    name = text.strip()
    return name if re.fullmatch(r"[\w.:-]+(/[\w.:-]*)*", name) and ".." not in name else _model_id(name)


def _model_or_path(text: str) -> str:
    from meshinfer.models.sources.hub_address import is_path  # noqa: PLC0415 - keeps start-up fast

    return text if is_path(text) else _model_name(text)


model_name = reads(_model_name, "MODEL")
model_or_path = reads(_model_or_path, "MODEL")

_HOME = "meshinfer.home"


def _note_home(context: typer.Context, home: Path | None) -> Path | None:
    context.meta[_HOME] = home
    return home


def home_named(context: typer.Context) -> Path | None:
    """The value of `--home`, or None if it was not given."""
    return context.meta.get(_HOME)


def _note_login(api: str | None) -> str | None:
    return api and take_login(api)


def _key_or_stored(context: typer.Context, key: str) -> str:
    """The API key from the option, else from the `--api` URL, else from the home's settings.

    The key from the settings is sent only to the home's own agent.
    """
    if key or context.resilient_parsing:
        return key
    home, api = home_or_default(home_named(context)), context.params.get("api")
    if api and login_key(api):
        return login_key(api)
    stored = stored_api_key(home)
    if stored and api:
        own = urlsplit(api_of(home) or "")
        asked = urlsplit(api)
        is_own = asked.port == own.port and asked.hostname in {own.hostname, "localhost", "127.0.0.1"}
        return stored if own.port and is_own else ""
    return stored


def kv_choice(text: str) -> str:
    try:
        return parse_kv_choice(text)
    except BadInput as error:
        raise typer.BadParameter(str(error)) from error


def engine_choice(text: str) -> str:
    try:
        return parse_engine_choice(text) or "auto"
    except BadInput as error:
        raise typer.BadParameter(str(error)) from error


ModelArgument = Annotated[
    str,
    typer.Argument(
        metavar="MODEL",
        parser=model_name,
        autocompletion=mesh_models,
        help="A name from `meshinfer models list`, or an unambiguous part of one.",
    ),
]
NodesOption = Annotated[
    list[str] | None,
    typer.Option("--nodes", metavar="NODE", help="Use only these nodes. A name or the end of an id; may be repeated."),
]
LayersOption = Annotated[
    list[str] | None,
    typer.Option("--layers", metavar="NODE=N", help="Put N layers on this node; may be repeated."),
]
StrategyOption = Annotated[
    str | None,
    typer.Option(
        "--strategy",
        metavar="pipeline|tensor|hybrid",
        autocompletion=lambda: ["pipeline", "tensor", "hybrid"],
        help="Only this kind of placement: pipeline parallelism (layers split by node), tensor parallelism (each layer shared), or both.",
        show_default="the fastest",
    ),
]
ChannelOption = Annotated[
    str | None,
    typer.Option(
        "--channel",
        metavar="direct|mlx-ring|mlx-jaccl",
        autocompletion=lambda: ["direct", "mlx-ring", "mlx-jaccl"],
        help="How nodes that run a model together exchange activations. Only direct channels are encrypted; the others need "
        "--trust-lan on each node.",
        show_default="the fastest",
    ),
]
DraftOption = Annotated[
    str | None,
    typer.Option(
        "--draft",
        metavar="SMALL",
        parser=model_name,
        autocompletion=mesh_models,
        show_default="a stored one that suits",
        help="Draft model for speculative decoding: a small model with the same vocabulary, or the model's MTP head. Output stays the same, near ties aside.",
    ),
]
ActivationsOption = Annotated[
    str | None,
    typer.Option(
        "--activations",
        metavar="exact|bf16|int8|auto",
        help="How nodes send activations to each other. Less precision takes less time on slow links, and can change tokens. "
        "auto: exactly, unless that is clearly slower.",
        show_default="exact",
    ),
]
KvCacheOption = Annotated[
    str | None,
    typer.Option(
        "--kv-cache",
        "--kv-cache-type",
        metavar="auto|f32|f16|q8",
        parser=kv_choice,
        autocompletion=lambda: ["auto", "f32", "f16", "q8"],
        help="Format of the KV cache. q8 (or q8_0) holds almost twice the context of f16, and can change tokens. auto: f16, "
        "or q8 if the model or the context does not fit otherwise.",
        show_default="the node's setting",
    ),
]
EngineOption = Annotated[
    str | None,
    typer.Option(
        "--engine",
        metavar="|".join(ENGINE_CHOICES),
        parser=engine_choice,
        autocompletion=lambda: ENGINE_CHOICES,
        help="Use only this engine: MLX or llama.cpp. auto: MLX, unless llama.cpp is needed or measured to be clearly faster.",
        show_default="auto",
    ),
]
ExpertsOnDiskOption = Annotated[
    bool,
    typer.Option(
        "--experts-on-disk",
        help="If a mixture of experts does not fit otherwise, read some experts from the disk. That is slower.",
    ),
]
ModelOption = Annotated[
    str | None,
    typer.Option(
        "--model",
        metavar="MODEL",
        parser=model_name,
        autocompletion=mesh_models,
        show_default="the loaded one, or the only one",
        help="A name from `meshinfer models list`, or an unambiguous part of one.",
    ),
]
HomeOption = Annotated[
    Path | None,
    typer.Option(
        "--home",
        callback=_note_home,
        is_eager=True,  # parse --home first, because `_key_or_stored` reads it
        metavar="DIRECTORY",
        envvar="MESHINFER_HOME",
        show_default="this platform's data directory",
        file_okay=False,
        help="Directory for this node's identity, join code and models. Only one agent can run in it.",
    ),
]
ApiOption = Annotated[
    str | None,
    typer.Option(
        "--api",
        envvar="MESHINFER_API",
        parser=api_url,
        callback=_note_login,
        is_eager=True,  # parse --api first, because `_key_or_stored` reads it
        metavar="ADDRESS",
        show_default="the agent of the home",
        help="Ask another agent, at the address that `meshinfer up` prints there, or HOST:PORT.",
    ),
]
ApiKeyOption = Annotated[
    str,
    typer.Option(
        "--api-key",
        envvar="MESHINFER_API_KEY",
        callback=_key_or_stored,
        metavar="KEY",
        show_default="the one in the home's settings",
        help="The agent's API key, if it requires one.",
    ),
]
ContextOption = Annotated[
    int | None,
    typer.Option(
        "--context",
        parser=token_count,
        help="Tokens of KV cache to reserve per conversation at first. It grows when it is needed.",
    ),
]
ConcurrencyOption = Annotated[
    int | None,
    typer.Option(
        "--concurrency",
        **bounds(1),
        help="Number of conversations that run at once. Without it, that number follows demand.",
    ),
]
VerboseOption = Annotated[
    bool,
    typer.Option("--verbose", "-v", callback=show_details, help="Also show the details."),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]


def home_or_default(home: Path | None) -> Path:
    return (home or default_home()).expanduser()


def refuse_options_before_command(context: typer.Context) -> None:
    """Reject a group's own options before a subcommand, or `cache --home OTHER clear` would clear the default home."""
    for name in ("home", "api", "api_key", "as_json"):
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE":
            option = "--" + name.removeprefix("as_").replace("_", "-")
            raise typer.BadParameter(f"it belongs after `{context.invoked_subcommand}`", param_hint=option)
