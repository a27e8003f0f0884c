"""The interactive chat in the terminal, and its `/` commands, which are modelled on Ollama's."""

from __future__ import annotations

import difflib
import json
import math
import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
from pydantic import ValidationError

from meshinfer.api.naming.model_names import own_name
from meshinfer.api.parameters.sampling_options import SYNONYMS, SamplingOptions
from meshinfer.base.errors import BadInput, MeshinferError, NoRoom, UnknownModel
from meshinfer.base.units import parse_tokens
from meshinfer.cli.agent_client import given, post, post_and_wait
from meshinfer.cli.agents.agent_lookup import (
    embedders,
    in_other_programs,
    mesh_names,
    model_defaults,
    require_updated_agent,
    usable_context,
)
from meshinfer.cli.agents.model_choice import meant_among
from meshinfer.cli.chat.line_editor import LineEditor, PrivateHistory, unquoted
from meshinfer.cli.conversation.streaming import Dials, Message, reserve, show_answer, terminal_page
from meshinfer.cli.model_files.model_facts import print_field, print_model
from meshinfer.cli.options import home_or_default
from meshinfer.cli.output.terminal import Table, err, out, printable, show_error, warn
from meshinfer.extras.documents.cli.attachments import AttachedFile, read_files, whole_path
from meshinfer.extras.documents.cli.dragged_files import dragged_paths
from meshinfer.extras.documents.cli.long_documents import advising_pages
from meshinfer.extras.documents.cli.prompt_images import attached_parts, is_image_name, readable_messages, user_message
from meshinfer.models import modelfile
from meshinfer.system.file_names import is_refused
from meshinfer.system.files import write_atomically

HELP = (
    ("/set system TEXT", "Set the system prompt"),
    ("/set parameter NAME VALUE", "Set temperature, max_tokens, …; no value resets"),
    ("/set think, nothink", "Switch a model's reasoning on or off"),
    ("/set format json, noformat", "Switch JSON output on or off"),
    ("/set verbose, quiet", "Show or hide the speed of responses"),
    ("/set history, nohistory", "Store what you type for later conversations, or not"),
    ("/show info, parameters, system", "Show the model, the parameters or the system prompt"),
    ("/show template, modelfile", "Show the model's chat template or its Modelfile"),
    ("/list", "List the mesh's models and the saved conversations"),
    ("/model MODEL", "Continue this conversation with another model"),
    ("/save NAME", "Save the conversation and its settings, for you alone"),
    ("/load NAME", "Continue a saved conversation, or start over with a model"),
    ("/clear", "Start over; /new does the same"),
    ("/bye", "End; Ctrl-D does the same"),
    ("./report.pdf, ./photo.jpg", "Attach a file: drag it here, or write its path"),
    ("/pages 1-5,8", "Send only these pages, slides or sheets with the next message"),
    ('""", Alt-Enter', "Write several lines"),
    ("Up, Ctrl-R, Tab", "Recall a message, search the history, complete a command"),
    ("Ctrl-C", "Stop a response"),
)
PARAMETERS: Mapping[str, type] = {
    "max_tokens": int,
    **{name: kind for name, kind in modelfile.PARAMETERS.items() if name not in {"num_predict", "think"}},
}
_OTHER_NAMES = {"num_predict": "max_tokens", "context": "num_ctx", "repetition_penalty": "repeat_penalty"}
_KINDS: Mapping[type, str] = {
    int: "a whole number",
    float: "a number",
    list: "words, in quotes if they have spaces",
    bool: "true or false",
    dict: 'JSON such as {"42": -100}',
}
_SWITCHES: Mapping[str, tuple[str, Any]] = {
    "think": ("enable_thinking", True),
    **{f"think {level}": ("reasoning_effort", level) for level in ("low", "medium", "high", "xhigh", "max")},
    "nothink": ("enable_thinking", False),
    "format json": ("response_format", {"type": "json_object"}),
    "noformat": ("response_format", None),
}
_THINK_OPTIONS = ("enable_thinking", "reasoning_effort")
_SETTABLE = (
    "system",
    "parameter",
    "think",
    "nothink",
    "format",
    "noformat",
    "verbose",
    "quiet",
    "history",
    "nohistory",
)
_ENDS = ("/bye", "/exit", "/quit")
_COMMAND = re.compile(r"(/[a-z]+|/\?)(?:[ \t]+(.*))?|(/set)[ \t]+(system\s(?s:.*))", re.IGNORECASE)
"""Matches a `/` command, but not a path such as /usr/bin or several pasted lines that start with a slash."""


class _Saved(msgspec.Struct):
    """The file of a saved conversation."""

    model: str
    messages: list[dict[str, str | list[dict[str, Any]]]]
    max_tokens: int | None = None
    temperature: float | None = None
    seed: int | None = None
    options: dict[str, Any] = {}
    context_tokens: int | None = None


def converse(
    dials: Dials, messages: list[Message], home: Path | None, *, verbose: bool, files: Mapping[Path, AttachedFile]
) -> None:
    """Hold a conversation until the user ends it. `files` are attached to its first message."""
    conversation = Conversation(dials, messages, home, verbose=verbose)
    editor = LineEditor(conversation.history, conversation.words_after)
    conversation.attach(files)
    err.print(f"Talking to {dials.model}. Ctrl-D or /bye ends it.", style="dim")
    with editor.holding_terminal():
        while True:
            try:
                if not conversation.handle(editor.read(), editor.pastes):
                    return
            except EOFError:
                return
            except KeyboardInterrupt:
                err.print("Ctrl-D or /bye ends the conversation.", style="dim")


class Conversation:
    """The messages so far, and the settings of the next request."""

    def __init__(self, dials: Dials, messages: list[Message], home: Path | None, *, verbose: bool = False) -> None:
        self.dials = dials
        self.messages: list[Message] = list(messages)
        self.history = PrivateHistory(home_or_default(home) / "chat-history")
        self._home, self._verbose, self._shows_speed = home, verbose, True
        self._saved = home_or_default(home) / "chats"
        self._context_tokens: int | None = None
        self._waiting: dict[Path, AttachedFile] = {}
        """The files that go with the next message."""
        self._attached: set[Path] = set()
        self._pages = ""
        """The selection of pages for the documents of the next message."""
        self._commands: dict[str, Callable[[str], None]] = {
            "/set": self._set,
            "/show": self._show,
            "/list": self._list,
            "/model": self._model,
            "/pages": self._choose_pages,
            "/save": self._save,
            "/load": self._load,
            **dict.fromkeys(("/clear", "/new"), self._clear),
            **dict.fromkeys(("/help", "/?"), self._help),
        }

    def attach(self, files: Mapping[Path, AttachedFile]) -> None:
        """Attach files to the next message. Raises BadInput if the model can use nothing of one."""
        for attachment in files.values():
            attached_parts(self.dials, attachment)
            _say(f"Attached {attachment.name} to your next message.")
        self._waiting |= files

    def handle(self, typed: str, pastes: Sequence[str] = ()) -> bool:
        """Run a command or ask the model. False if the conversation has ended. `pastes` is that of `LineEditor`."""
        found = _COMMAND.fullmatch(typed.rstrip())
        if found and any(each.start == 0 and each.path.is_file() for each in dragged_paths(typed, pastes)):
            found = None  # such as /My Files/report.pdf
        try:
            if found:
                name, rest = (found[1] or found[3]).lower(), found[2] or found[4] or ""
                if name in _ENDS:
                    return False
                self._command(name)(rest)
            elif text := unquoted(typed):
                self._ask(text, pastes)
        except MeshinferError as error:
            show_error(error, self._home, verbose=self._verbose, offers_verbose=True)
            if error.reason == "documents":
                _say("Up recalls your message. /clear starts a new chat.")
            elif not found:
                _say(f"Up recalls your message.{' /clear removes the files of --file.' if self._waiting else ''}")
        return True

    def words_after(self, words: list[str]) -> Iterable[str]:
        """The completions that can follow these words."""
        match words:
            case []:
                return [*self._commands, "/bye"]
            case ["/set"]:
                return _SETTABLE
            case ["/set", "parameter"]:
                return PARAMETERS
            case ["/set", "format"]:
                return ["json"]
            case ["/show"]:
                return ["info", "parameters", "system", "template", "modelfile", "license"]
            case ["/model" | "/load" | "/save" as name]:
                models: list[str] = []
                with suppress(MeshinferError):
                    models = [] if name == "/save" else self._models()
                return [*models, *([] if name == "/model" else self._saved_names())]
            case _:
                return []

    def _ask(self, typed: str, pastes: Sequence[str]) -> None:
        text, dragged = self._take_dragged(typed, pastes)
        files = self._waiting | dragged
        message = user_message(self.dials, text, [*files.values()], (typed, *pastes))
        asked, page = [*self.messages, message], terminal_page()
        for attachment in dragged.values():
            _say(f"Attached {attachment.name}.")
        try:
            with advising_pages(self.dials, asked, [*files.values()], "/pages"):
                readable = readable_messages(self.dials, asked)
                answer = show_answer(self.dials, readable, page, with_speed=self._shows_speed)
        except KeyboardInterrupt:  # closing the stream has already cancelled the request on all nodes
            err.print("Stopped.", style="dim")
            if page.text:
                self._keep(asked, page.text, files)
        else:
            self._keep(asked, answer.text, files)
            self.dials = replace(self.dials, continues=answer.is_continuation)
        err.print()

    def _keep(self, asked: list[Message], response: str, files: Iterable[Path]) -> None:
        self.messages = [*asked, {"role": "assistant", "content": response}]
        self._attached.update(files)
        self._waiting, self._pages = {}, ""

    def _choose_pages(self, pages: str) -> None:
        self._waiting = {path: each.with_pages(pages) for path, each in self._waiting.items()}
        self._pages = pages
        _say(f"Your next message sends {f'only {pages}' if pages else 'all'} of each document.")

    def _take_dragged(self, text: str, pastes: Sequence[str]) -> tuple[str, dict[Path, AttachedFile]]:
        """Read the dragged files, and replace their paths with their names. Images are left to `user_message`."""
        found = [each for each in dragged_paths(text, pastes) if not is_image_name(each.path.name)]
        for folder in (each.path for each in found if each.path.is_dir()):
            warn(f"The model gets only the name of the folder {folder}. To attach its files, drag them here.")
        found = [each for each in found if not each.path.is_dir()]
        files = read_files((each.path for each in found), {*self._attached, *self._waiting}, self._pages)
        named = bare = text
        for each in reversed(found):
            named = f"{named[: each.start]}{files[whole_path(each.path)].name}{named[each.end :]}"
            bare = bare[: each.start] + bare[each.end :]
        return named if bare.strip() else "", files

    def _command(self, name: str) -> Callable[[str], None]:
        if name not in self._commands:
            raise BadInput(
                f"there is no command {name}",
                expected=" or ".join(difflib.get_close_matches(name, [*self._commands, *_ENDS])),
                do="/help lists the commands. To send it as a message, begin with a space",
            )
        return self._commands[name]

    def _help(self, _: str) -> None:
        for usage, effect in HELP:
            err.print(f"  {usage:<32}{effect}", soft_wrap=True)

    def _clear(self, _: str) -> None:
        self.messages = [each for each in self.messages if each["role"] == "system"]
        self._waiting, self._attached, self._pages = {}, set(), ""
        _say("Cleared the conversation.")

    def _set(self, rest: str) -> None:
        what, value = _first_word(rest)
        if what == "system":
            system = [{"role": "system", "content": unquoted(value)}] if unquoted(value) else []
            self.messages = [*system, *(each for each in self.messages if each["role"] != "system")]
            _say("Set the system prompt." if system else "Removed the system prompt.")
            return
        if what == "parameter":
            self._set_parameter(*_first_word(value))
            return
        switch = f"{what} {value}".strip()
        if switch in _SWITCHES:
            for name in _THINK_OPTIONS if "think" in what else ():
                self._set_option(name, None)
            self._set_option(*_SWITCHES[switch])
        elif switch in {"verbose", "quiet"}:
            self._shows_speed = switch == "verbose"
        elif switch in {"history", "nohistory"}:
            self.history.is_recording = switch == "history"
        else:
            raise BadInput(f"cannot set {switch!r}", expected=", ".join(_SETTABLE).replace(" format", " format json"))
        _say(f"Set {switch}.")

    def _set_parameter(self, name: str, text: str) -> None:
        name = _OTHER_NAMES.get(name) or (name if name in PARAMETERS else SYNONYMS.get(name, name))
        value = _parameter_value(name, text)
        if name == "num_ctx":
            text = self._reserve(value) if value else ""
            self._context_tokens = value
        elif name in {"max_tokens", "temperature", "seed"}:
            self.dials = replace(self.dials, **{name: value})
        else:
            self._set_option("repetition_penalty" if name == "repeat_penalty" else name, value)
        _say(f"Reset {name}." if value is None else f"Set {name} to {text}.")

    def _reserve(self, tokens: int) -> str:
        """Reserve KV cache for a context of `tokens`, and return the reserved length as text for the user.

        As in Ollama, the length is capped at the longest possible context.
        """
        dials = self.dials
        possible = min(tokens, usable_context(dials.url, dials.api_key, dials.model) or tokens)
        try:
            reserve(dials, possible, 1)
        except (BadInput, NoRoom) as error:  # replace advice that refers to command-line options
            do = error.do if error.reason in {"busy", "pinned", "node_away"} else "choose a smaller num_ctx"
            raise BadInput(error.summary, do=do) from error
        return str(tokens) if possible == tokens else f"{possible}, the longest context of {dials.model} on this mesh"

    def _set_option(self, name: str, value: Any) -> None:
        options = {**self.dials.options, name: value}
        self.dials = replace(self.dials, options={key: each for key, each in options.items() if each is not None})

    def _show(self, what: str) -> None:
        dials = self.dials
        if what in {"", "info"}:
            print_model(dials.url, dials.api_key, dials.model)
        elif what == "parameters":
            table = Table("", "")
            values = {"temperature": dials.temperature, "seed": dials.seed, "max_tokens": dials.max_tokens}
            defaults = model_defaults(dials.url, dials.api_key, dials.model)
            thinks = dials.options.get("enable_thinking") is not False
            own = defaults.get("sampling" if thinks else "sampling_without_thinking", {}) | defaults.get(
                "parameters", {}
            )
            for name, value in {**values, **own, **given(**values), **dials.options}.items():
                table.add_row(f"  {name}", "default" if value is None else json.dumps(value, ensure_ascii=False))
            out.print(table, crop=False)
        elif what in {"template", "modelfile", "license"}:
            print_field(dials.url, dials.api_key, dials.model, what)
        elif what == "system":
            texts = [each["content"] for each in self.messages if each["role"] == "system"]
            with suppress(MeshinferError):
                texts = texts or [post(dials.url, dials.api_key, "/api/show", {"model": dials.model}).get("system", "")]
            out.print(printable("\n".join(texts)) or "There is no system prompt.", soft_wrap=True)
        else:
            raise BadInput(f"cannot show {what!r}", expected="info, parameters, system, template, modelfile or license")

    def _list(self, _: str) -> None:
        for name in (*self._models(), *(f"{name} (saved conversation)" for name in self._saved_names())):
            out.print(printable(f"  {name}"), soft_wrap=True)

    def _model(self, name: str) -> None:
        if name:
            names = mesh_names(self.dials.url, self.dials.api_key)
            resolved = meant_among(name, names)
            model = resolved.name
            if resolved.model_id not in names.held and not resolved.found:
                raise UnknownModel(
                    f"the mesh has no model {name!r}", do=f"/list shows its models; `meshinfer pull {name}` gets one"
                )
            if model in embedders(self.dials.url, self.dials.api_key):
                raise BadInput(f"{model} does not support chat: it only computes embeddings or relevance")
            self.dials = replace(self.dials, model=model, continues=False)
        _say(f"Talking to {self.dials.model}.")

    def _save(self, name: str) -> None:
        """Save the conversation both as a private model, which `run` takes as in Ollama, and as a file.

        Only the file can hold images and a conversation of any length. If `name` is valid only as a model name or only
        as a file name, the other form is skipped.
        """
        if not name:
            raise BadInput("/save needs a name", expected="/save NAME")
        has_file = re.fullmatch(r"\w[\w .:-]{0,59}", name) and not is_refused(f"{name}.json")
        try:
            self._save_model(own_name(name))
        except MeshinferError as error:
            if not has_file:
                raise
            warn(f"No model was created: {error}")
        if has_file:
            self._save_file(name)

    def _save_model(self, name: str) -> None:
        dials = self.dials
        require_updated_agent(dials.url, dials.api_key, "show the conversation to everyone")
        names = mesh_names(dials.url, dials.api_key)
        if (taken := names.exact(name)) and not taken.own and any(each["role"] != "system" for each in self.messages):
            raise BadInput(f"every chat with {name} would begin with these messages", do="/clear, or use another name")
        inherited = post(dials.url, dials.api_key, "/api/show", {"model": dials.model}).get("messages") or []
        texts = [{"role": each["role"], "content": _text_of(each)} for each in self.messages]
        options = {"think" if key in _THINK_OPTIONS else key: value for key, value in dials.options.items()}
        has_format = options.pop("response_format", None)
        limits = given(num_predict=dials.max_tokens, num_ctx=self._context_tokens)
        body: dict[str, Any] = {
            "system": "\n\n".join(each["content"] for each in texts if each["role"] == "system"),
            "messages": [*inherited, *(each for each in texts if each["role"] != "system")],
            "parameters": given(temperature=dials.temperature, seed=dials.seed) | limits | options,
        }
        body |= {"model": name, "from": dials.model, "private": True, "stream": False}
        post_and_wait(dials.url, dials.api_key, "/api/create", body)
        _say(f"Created the private model {name}{', with this conversation' if body['messages'] else ''}.")
        if has_format or any(not isinstance(each["content"], str) for each in self.messages):
            warn("A model holds neither images nor an output format.")
        # If the save overwrote the model in use, that model includes these messages. Drop them here, so that they are
        # not sent twice.
        if taken and taken == names.exact(dials.model):
            self.messages = [each for each in self.messages if each["role"] == "system"]

    def _save_file(self, name: str) -> None:
        dials, path = self.dials, self._saved / f"{name}.json"
        parameters = dials.max_tokens, dials.temperature, dials.seed, dict(dials.options), self._context_tokens
        saved = _Saved(dials.model, self.messages, *parameters)
        try:
            write_atomically(path, msgspec.json.format(msgspec.json.encode(saved)))
        except OSError as error:
            raise BadInput(f"{path} cannot be written: {error.strerror}") from error
        _say(f"Saved in {path}. `/load {name}` continues it.")

    def _load(self, name: str) -> None:
        if not name:
            raise BadInput("/load needs a name", expected="a model or a saved conversation", do="/list shows them")
        if name not in self._saved_names():
            self._model(name)
            self._clear("")
            return
        path = self._saved / f"{name}.json"
        try:
            saved = msgspec.json.decode(path.read_bytes(), type=_Saved)
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            raise BadInput(f"{path} is not a saved conversation: {error}") from error
        if not all({"role", "content"} <= each.keys() for each in saved.messages):
            raise BadInput(f"{path} has a message without a role or content")
        parameters = {name: getattr(saved, name) for name in ("model", "max_tokens", "temperature", "seed", "options")}
        self.dials = replace(self.dials, continues=False, **parameters)
        self.messages, self._context_tokens = saved.messages, saved.context_tokens
        _say(f"Continuing {name} with {saved.model}, after {len(saved.messages)} messages.")

    def _models(self) -> list[str]:
        names = mesh_names(self.dials.url, self.dials.api_key)
        held = {name for model_id in names.held for name in names.listed(model_id)}
        return sorted(held | {each["id"] for each in in_other_programs(self.dials.url, self.dials.api_key)})

    def _saved_names(self) -> list[str]:
        return sorted(path.stem for path in self._saved.glob("*.json"))


def _parameter_value(name: str, text: str) -> Any:
    """Parse and validate the value given to `/set parameter`. None resets the parameter to its default."""
    if name not in PARAMETERS:
        raise BadInput(f"there is no parameter {name!r}", expected=", ".join(PARAMETERS))
    kind = PARAMETERS[name]
    if not text or (name == "max_tokens" and text in {"-1", "-2"}):  # Ollama's values for no limit
        return None
    least = {"max_tokens": 1, "num_ctx": 1, "temperature": 0}.get(name, -math.inf)
    expected = f"{_KINDS[kind]} of at least {least}" if least >= 0 else _KINDS[kind]
    parse = parse_tokens if name in {"max_tokens", "num_ctx"} else kind
    try:
        value: Any = (
            shlex.split(text) if kind is list else json.loads(text.lower()) if kind in {bool, dict} else parse(text)
        )
        if type(value) is kind and (not isinstance(value, int | float) or least <= value < math.inf):
            # Validate here, because a value that the API rejects would make every later message fail.
            _ = SamplingOptions.model_validate({SYNONYMS.get(name, name): value}).sampling
            return value
    except ValidationError as error:
        expected = error.errors()[0]["msg"].replace("Input should be", "a value")
    except ValueError, RecursionError:
        pass
    raise BadInput(f"{name} cannot be {text!r}", expected=expected)


def _text_of(message: Message) -> str:
    content = message["content"]
    return content if isinstance(content, str) else "\n\n".join(part["text"] for part in content if "text" in part)


def _first_word(text: str) -> tuple[str, str]:
    first, rest = [*text.split(None, 1), "", ""][:2]
    return first.lower(), rest


def _say(text: str) -> None:
    err.print(printable(text), style="dim", soft_wrap=True)
