"""The list of commands, and the handling of their errors."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

import typer

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.bench.command import bench
from meshinfer.cli.chat import command as chat
from meshinfer.cli.commands import (
    cache,
    config,
    export,
    extras,
    inventory,
    join,
    keys,
    leave,
    load,
    logs,
    members,
    mesh_name,
    models,
    opening,
    own_models,
    page,
    plan,
    search,
    service,
    status,
    stored,
    unload,
    up,
    version,
)
from meshinfer.cli.doctor.command import doctor
from meshinfer.cli.engine import command as engine
from meshinfer.cli.options import App, PlainGroup, home_named
from meshinfer.cli.output.terminal import err, has_verbose, is_verbose, repeat_causes, show_error
from meshinfer.cli.report.command import report
from meshinfer.cli.shell_completion import calling_powershell, install_in_powershell
from meshinfer.cli.update.command import update
from meshinfer.extras.batches.cli import command as batch
from meshinfer.extras.coding_agents import connect, launch
from meshinfer.extras.kits.command import share
from meshinfer.extras.simulator import command as simulate
from meshinfer.system.terminal import command_line

_UsageError: type[Exception] = typer.BadParameter.__mro__[1]
"""The base class of all usage errors. typer does not export it."""

# Commands of Ollama, vLLM, Docker and other tools, and their equivalents here.
COMMANDS: Mapping[str, str] = {
    **dict.fromkeys(("ask", "generate", "complete", "prompt", "talk"), "run MODEL"),
    **dict.fromkeys(("download", "get", "fetch", "install", "add", "import"), "pull MODEL"),
    **dict.fromkeys(("copy", "alias", "tag", "rename", "mv"), "cp MODEL"),
    "save": "export MODEL",
    "model": "models list",
    **dict.fromkeys(("delete", "uninstall"), "rm MODEL"),
    **dict.fromkeys(("kick", "ban", "revoke", "evict"), "remove NODE"),
    **dict.fromkeys(("suspend", "drain", "cordon"), "pause"),
    **dict.fromkeys(("unpause", "continue", "uncordon"), "resume"),
    **dict.fromkeys(("nodes", "peers", "devices", "top", "info", "health", "topology", "links"), "status"),
    **dict.fromkeys(("server", "start", "daemon", "agent", "api", "node"), "up"),
    **dict.fromkeys(("settings", "configure", "set"), "config"),
    **dict.fromkeys(("kill", "quit", "exit", "shutdown", "down"), "leave"),
    **dict.fromkeys(("pair", "login", "signin"), "join CODE"),
    **dict.fromkeys(("code", "token"), "invite"),
    "key": "keys",
    **dict.fromkeys(("log", "journal", "events"), "logs"),
    **dict.fromkeys(("bugreport", "diagnostics", "collect-env"), "report"),
    **dict.fromkeys(("web", "ui", "dashboard"), "page"),
    **dict.fromkeys(("batches", "jobs"), "batch list"),
    **dict.fromkeys(("expose", "publish", "listen"), "open"),
    **dict.fromkeys(("benchmark", "measure"), "bench MODEL"),
    **dict.fromkeys(("preview", "place"), "plan MODEL"),
    **dict.fromkeys(("upgrade", "self-update"), "update"),
    "help": "--help",
}
MODELS: Mapping[str, str] = {
    "info": "models list",
    **dict.fromkeys(("add", "get", "download", "fetch", "install", "import"), "models pull MODEL"),
    "create": "create NAME -f Modelfile",
    **dict.fromkeys(("cp", "copy"), "cp MODEL"),
    **dict.fromkeys(("remove", "delete", "uninstall"), "models rm MODEL"),
    "export": "export MODEL",
    "ps": "ps",
    "show": "show MODEL",
    "load": "load MODEL",
    "unload": "unload MODEL",
}

CACHE: Mapping[str, str] = {
    **dict.fromkeys(("list", "ls", "show", "info", "status"), "cache"),
    **dict.fromkeys(("clean", "purge", "prune", "rm", "delete"), "cache clear"),
    "disable": "cache off",
    "enable": "cache on",
}

BATCH: Mapping[str, str] = {
    **dict.fromkeys(("status", "ps", "show"), "batch list"),
    **dict.fromkeys(("wait", "get", "results", "resume", "attach"), "batch collect"),
    "stop": "batch cancel",
    **dict.fromkeys(("remove", "delete"), "batch rm"),
}


class _UnknownCommand(MeshinferError):
    """The user typed a command of another tool, for which meshinfer has an equivalent."""


class _Group(PlainGroup):
    """Suggests our equivalent for another tool's command."""

    other_words: Mapping[str, str] = {}

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        # Do not raise during shell completion, where the command line may be incomplete.
        if not ctx.resilient_parsing and args[0] not in self.commands and (do := advice(self.other_words, args)):
            raise _UnknownCommand(f"there is no command {args[0]!r}", do=do)
        return super().resolve_command(ctx, args)


class _Models(_Group):
    other_words = MODELS


class _Cache(_Group):
    other_words = CACHE


class _Batch(_Group):
    """Takes `batch MODEL FILE PROMPT` for `batch run MODEL FILE PROMPT`."""

    other_words = BATCH

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        is_run = args and args[0] not in (*self.commands, *self.other_words, *ctx.help_option_names)
        return super().parse_args(ctx, ["run", *args] if is_run else args)


_SECRETS = "meshinfer.secrets"
_SECRET_WORD = re.compile(r"api.?key[=: \0]+(?!--)([^\0]{4,})|\b((?:[a-z]{3,9}-){5}[a-z]{3,9})\b", re.IGNORECASE)
"""Matches an API key or a join code in the NUL-separated words of a command line, also of a mistyped one."""


def _explained(error: Any, secrets: Sequence[str]) -> Exception:
    """Print a usage error as plain text, and return the exception to raise in its place.

    typer would wrap the message inside a box, which makes it hard to search or copy.
    """
    if type(error).__name__ == "NoArgsIsHelpError":
        return error
    command = error.ctx.command_path if error.ctx else "meshinfer"
    message = error.format_message().rstrip(".")
    for secret in secrets:
        message = message.replace(secret, "***")
    show_error(MeshinferError(message, do=f"`{command} --help` shows the usage"), None)
    return typer.Exit(2)


def _install_completion(powershell: str) -> NoReturn:
    try:
        profile = install_in_powershell(powershell)
    except MeshinferError as error:
        show_error(error, None)
        raise typer.Exit(1) from error
    err.print(f"Completion is installed in {profile}. It works in new terminals.", soft_wrap=True)
    raise typer.Exit


class _Commands(_Group):
    """Displays errors of commands without a traceback and sets the exit code."""

    other_words = COMMANDS

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if args == ["--install-completion"] and not ctx.resilient_parsing and (shell := calling_powershell()):
            _install_completion(shell)
        ctx.meta[_SECRETS] = [key or code for key, code in _SECRET_WORD.findall("\0".join(map(str, args)))]
        try:
            return super().parse_args(ctx, args)
        except _UsageError as error:
            raise _explained(error, ctx.meta[_SECRETS]) from None

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except _UnknownCommand as error:
            show_error(error, None)
            raise typer.Exit(2) from error
        except MeshinferError as error:
            show_error(error, home_named(ctx), verbose=is_verbose(ctx), offers_verbose=has_verbose(ctx))
            repeat_causes()
            raise typer.Exit(1) from error
        except _UsageError as error:
            raise _explained(error, ctx.meta[_SECRETS]) from error
        except KeyboardInterrupt:
            err.print()
            raise typer.Exit(130) from None  # 128 + SIGINT, as in shells


app = App(
    cls=_Commands,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",
    context_settings={"help_option_names": ["-h", "--help"]},
)

app.callback()(version.with_version_option)
app.command(rich_help_panel="Start here")(chat.run)
app.command(rich_help_panel="Start here", context_settings={"ignore_unknown_options": True})(launch.launch)
app.command("pull", rich_help_panel="Start here")(models.pull_model)
app.command("list", rich_help_panel="Start here")(inventory.list_usable)
app.command(rich_help_panel="Start here")(unload.stop)
app.command(rich_help_panel="Start here")(join.invite)
app.command(rich_help_panel="Start here")(join.join)
app.command(rich_help_panel="Start here")(status.status)
app.command(rich_help_panel="Start here")(plan.plan)
app.command(rich_help_panel="Start here")(doctor)
batch.app.command("ls", hidden=True)(batch.list_batches)
app.add_typer(batch.app, name="batch", cls=_Batch, rich_help_panel="Models")
app.command("ls", hidden=True)(inventory.list_usable)
app.command(rich_help_panel="Models")(inventory.ps)
app.command("rm", rich_help_panel="Models")(models.remove)
app.command(rich_help_panel="Models")(inventory.show)
app.command(rich_help_panel="Models")(own_models.create)
app.command("cp", rich_help_panel="Models")(own_models.copy)
app.command(rich_help_panel="Models")(export.export)
app.command(hidden=True)(search.search)
models.app.command()(search.search)
models.app.command("rm")(models.remove_unloaded)
models.app.command("ls", hidden=True)(models.list_models)
app.add_typer(models.app, name="models", cls=_Models, rich_help_panel="Models")
app.command(rich_help_panel="This laptop")(up.up)
app.command(rich_help_panel="This laptop")(leave.leave)
app.command(rich_help_panel="This laptop")(leave.restart)
app.command(rich_help_panel="This laptop")(logs.logs)
app.command(rich_help_panel="This laptop")(members.pause)
app.command(rich_help_panel="This laptop")(members.resume)
app.command(rich_help_panel="This laptop")(page.page)
app.command("open", rich_help_panel="This laptop")(opening.open_api)
app.command("close", rich_help_panel="This laptop")(opening.close_api)
app.add_typer(config.app, name="config", cls=_Group, rich_help_panel="This laptop")
app.add_typer(engine.app, name="engine", cls=_Group, rich_help_panel="This laptop")
app.add_typer(extras.app, name="extras", cls=_Group, rich_help_panel="This laptop")
app.command(rich_help_panel="This laptop")(update)
app.command(rich_help_panel="This laptop")(share)
app.add_typer(service.app, name="service", cls=_Group, rich_help_panel="This laptop")
app.command(rich_help_panel="The mesh")(connect.connect)
app.command(rich_help_panel="The mesh")(bench)
app.command(rich_help_panel="The mesh")(report)
app.command(rich_help_panel="The mesh")(load.load)
app.add_typer(cache.app, name="cache", cls=_Cache, rich_help_panel="The mesh")
app.add_typer(stored.app, name="stored", cls=_Group, rich_help_panel="The mesh")
keys.app.command("ls", hidden=True)(keys.list_keys)
keys.app.command("rm", hidden=True)(keys.remove)
app.add_typer(keys.app, name="keys", cls=_Group, rich_help_panel="The mesh")
app.command(rich_help_panel="The mesh")(mesh_name.name)
app.command(rich_help_panel="The mesh")(members.remove)
app.command("serve", hidden=True, help="The same as `up`.")(up.up)
app.command(hidden=True)(chat.chat)
app.command(hidden=True)(unload.unload)
app.command(rich_help_panel="Other")(simulate.simulate)
app.command(rich_help_panel="Other")(version.version)


def advice(words: Mapping[str, str], typed: Sequence[str]) -> str:
    """Suggest the meshinfer equivalent of the unknown command line `typed`.

    `words` maps other tools' commands to ours. The result is empty if the command is not among them.
    """
    name, *arguments = typed
    ours = words.get(name.lower())
    if ours is None:
        return ""
    command, _, value = ours.partition(" MODEL")
    if ours.endswith(" MODEL"):
        given = [each for each in arguments if not each.startswith("-")]
        command += f" {command_line(*given)}" if given else " MODEL"
    else:
        command += value
    return f"use `meshinfer {command}`"
