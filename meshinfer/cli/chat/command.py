"""`meshinfer chat` and `meshinfer run`: ask one question, or hold a conversation.

`run` first provides what is missing: it starts the agent and pulls the model.

An embedding model prints the vector of the text instead.

Standard input can hold a text, a document or an image to ask about:

    meshinfer chat MODEL "What is this?" < photo.jpg             image, then question
    cat report.txt | meshinfer chat MODEL "Summarise this."      text, then question
    meshinfer chat MODEL "Summarise this." < report.pdf          the document's text, then question
    meshinfer chat MODEL - < question.txt                        text alone
    while read -r line; do meshinfer chat MODEL "$line"; done < questions.txt
                                                                 not read: the file belongs to the loop

Programs often start commands with a pipe that stays open and silent, which looks like a slow program's. So the command
names the remedy after SILENT_SECONDS, and fails after MOST_SILENT_SECONDS. After `-` there is no time limit.
"""

from __future__ import annotations

import json
import os
import stat
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import typer

from meshinfer.base.decoding import decode_with_guess, guess_notice
from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.cli.agents.agent_lookup import agent_url, embedders, meant_model, model_capabilities
from meshinfer.cli.agents.instances import engine_fields
from meshinfer.cli.conversation.embedding import embeddings
from meshinfer.cli.conversation.streaming import (
    Dials,
    Message,
    Page,
    ask_model,
    keep_loaded,
    reserve,
    show_answer,
    terminal_page,
)
from meshinfer.cli.engine.extras import offering_extra
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    ConcurrencyOption,
    ContextOption,
    EngineOption,
    ExpertsOnDiskOption,
    HomeOption,
    JsonOption,
    KvCacheOption,
    ModelArgument,
    VerboseOption,
    bounds,
    home_or_default,
    model_or_path,
    time_limit,
    token_count,
)
from meshinfer.cli.output.terminal import out, print_json, warn
from meshinfer.cli.shell_completion import runnable_models
from meshinfer.extras.documents.cli.attachments import STANDARD_INPUT, AttachedFile, image_format, read_files
from meshinfer.extras.documents.cli.dragged_files import files_named, named_shares
from meshinfer.extras.documents.cli.long_documents import advising_pages
from meshinfer.extras.documents.cli.prompt_images import refuse_missing_images, user_message
from meshinfer.parsers.formats import format_of, is_binary
from meshinfer.system.file_names import typed_path
from meshinfer.system.terminal import has_input, is_terminal

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


_Prompt = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="PROMPT",
        help="One question, with the paths of any images. A piped text, document or image is put before it; - stands "
        "for standard input. Without both, a conversation starts.",
    ),
]
_Files = Annotated[
    list[str] | None,
    typer.Option(
        "--file", "-f", metavar="FILE", help="Attach a document, a text file or an image. Repeat it for several."
    ),
]
_Pages = Annotated[
    str,
    typer.Option(
        "--pages",
        metavar="CHOICE",
        help="Attach only these pages, slides or parts of each document, as in 1-5,8.",
        show_default=False,
    ),
]
_Sheet = Annotated[
    str, typer.Option("--sheet", metavar="NAME", help="Attach only this sheet of each workbook.", show_default=False)
]
_System = Annotated[str | None, typer.Option("--system", metavar="TEXT", help="System prompt.")]
_MaxTokens = Annotated[
    int | None, typer.Option("--max-tokens", parser=token_count, help="Maximum length of a response, in tokens.")
]
_Temperature = Annotated[
    float | None,
    typer.Option(
        "--temperature",
        **bounds(0),
        show_default="the model's own",
        help="0 selects greedy decoding, with which reasoning models may repeat themselves.",
    ),
]
_Seed = Annotated[
    int | None,
    typer.Option(
        "--seed",
        help="The same seed gives the same response, near ties aside. Pipes have a fixed one, unless you set the sampling.",
    ),
]
_Format = Annotated[
    str | None,
    typer.Option(
        "--format",
        metavar="json|SCHEMA",
        help="Structured output: any JSON object, or one that matches a JSON schema, as text or in a file.",
    ),
]
_KeepAlive = Annotated[
    float | None,
    typer.Option(
        "--keepalive",
        "--keep-alive",
        parser=time_limit,
        metavar="DURATION",
        help="Unload the model after this time without requests, such as 5m. 0: after the response. -1: no limit.",
    ),
]
_Truncate = Annotated[
    bool, typer.Option("--truncate", help="For an embedding model: embed only the start of a text that is too long.")
]

SILENT_SECONDS = 10.0
MOST_SILENT_SECONDS = 300.0
"""Raising it makes a program that leaves an unused pipe open wait longer for the error."""
_STDIN = "-"


@dataclass(frozen=True, slots=True)
class CommandInput:
    """The arguments of a command, and what its standard input holds."""

    typed: str
    piped: str = ""
    image: bytes = b""
    words: tuple[str, ...] = ()
    """The separate command-line arguments that were joined into `typed`."""
    document: AttachedFile | None = None
    """The document on standard input."""

    @property
    def text(self) -> str:
        return "\n\n".join(part for part in (self.piped, self.typed) if part.strip())


def chat(
    model: ModelArgument,
    prompt: _Prompt = None,
    system: _System = None,
    max_tokens: _MaxTokens = None,
    temperature: _Temperature = None,
    context: ContextOption = None,
    concurrency: ConcurrencyOption = None,
    seed: _Seed = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
    answer_format: _Format = None,
    keep_alive: _KeepAlive = None,
    kv_cache: KvCacheOption = None,
    engine: EngineOption = None,
    experts_on_disk: ExpertsOnDiskOption = False,
    files: _Files = None,
    pages: _Pages = "",
    sheet: _Sheet = "",
    truncate: _Truncate = False,
) -> None:
    """Chat with a model that the mesh has. Unlike `run`, this starts no agent and pulls nothing."""
    options = _format_options(answer_format)
    attached = _read_files(files, pages := _choice(sheet, pages))
    url = agent_url(api, home)
    question = read_question(prompt or [], has_files=bool(attached), pages=pages)
    dials = Dials(url, api_key, meant_model(url, api_key, model).name, max_tokens, temperature, seed)
    dials = replace(dials, options=options, keep_alive_seconds=keep_alive, prefers_greedy=True)
    if (engines := engine_fields(engine, experts_on_disk)) or (context, concurrency, kv_cache) != (None, None, None):
        reserve(dials, context, concurrency, kv_cache, engines)
    if dials.model in embedders(url, api_key):
        _embed(dials, question, attached, as_json=as_json, truncate=truncate)
    else:
        _talk(dials, system, question, attached, home, as_json=as_json, verbose=verbose)


def run(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            parser=model_or_path,
            autocompletion=runnable_models,
            help="A name from `meshinfer models list` or a part of one, `owner/name` of the hub, a directory or a GGUF file.",
        ),
    ],
    prompt: _Prompt = None,
    system: _System = None,
    max_tokens: _MaxTokens = None,
    temperature: _Temperature = None,
    context: ContextOption = None,
    concurrency: ConcurrencyOption = None,
    seed: _Seed = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
    answer_format: _Format = None,
    keep_alive: _KeepAlive = None,
    kv_cache: KvCacheOption = None,
    engine: EngineOption = None,
    experts_on_disk: ExpertsOnDiskOption = False,
    files: _Files = None,
    pages: _Pages = "",
    sheet: _Sheet = "",
    truncate: _Truncate = False,
) -> None:
    """Chat with a model. Starts the agent in the background if none runs, and pulls the model if the mesh lacks it."""
    from meshinfer.cli.conversation.autostart import preload, provide_agent, provide_model
    from meshinfer.planning.files.model_form import form_for

    options = _format_options(answer_format)
    attached = _read_files(files, pages := _choice(sheet, pages))
    only_loads = prompt == [""] and not attached  # an empty prompt only loads the model, as in Ollama
    if only_loads and _redirection():
        warn("An empty question only loads the model. To ask what standard input holds, write - instead.")
    question = None if only_loads else read_question(prompt or [], has_files=bool(attached), pages=pages)
    url = provide_agent(api, home, api_key)
    engines = engine_fields(engine, experts_on_disk)
    model = provide_model(
        model,
        url,
        api_key,
        home,
        must_fit=not experts_on_disk,
        form=form_for(engine),
        experts_on_disk=experts_on_disk,
        use_disk=lambda: engines.update(experts_on_disk=True),
    )
    dials = Dials(url, api_key, model, max_tokens, temperature, seed)
    dials = replace(dials, options=options, keep_alive_seconds=keep_alive, prefers_greedy=True)

    def load_and_talk() -> None:
        if engines or (context, concurrency, kv_cache) != (None, None, None):
            reserve(dials, context, concurrency, kv_cache, engines)
        if model in embedders(url, api_key):
            if only_loads:
                preload(dials)
                keep_loaded(dials, "/api/embed")
            else:
                _embed(dials, question, attached, as_json=as_json, truncate=truncate)
            return
        if question is None:
            preload(dials, is_optional=not only_loads)
            # Do not send a keep-alive of 0 yet: it would unload the model before the first response.
            if only_loads or keep_alive:
                keep_loaded(dials)
        if not only_loads:
            _talk(dials, system, question, attached, home, as_json=as_json, verbose=verbose)

    if api:  # do not offer to install extras, because the agent may be on another machine
        load_and_talk()
    else:
        offering_extra(load_and_talk, home_or_default(home), api_key)


def _format_options(answer_format: str | None) -> dict[str, Any]:
    """Convert the value of `--format` into the `response_format` field of a chat request."""
    if not answer_format:
        return {}
    if answer_format.lower() == "json":
        return {"response_format": {"type": "json_object"}}
    from meshinfer.cli.schemas import check_schema, given_schema

    try:
        schema = given_schema(answer_format, "pass json, the text of a JSON schema, or a file with one")
        check_schema(schema)
    except BadInput as error:
        raise typer.BadParameter(str(error), param_hint="--format") from error
    return {
        "response_format": {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema, "strict": True}}
    }


def _choice(sheet: str, pages: str) -> str:
    """Combine `sheet` and `pages` into one selection.

    `pages` may already name a sheet, as our error messages suggest.
    """
    return f"{sheet}:{pages}" if sheet and ":" not in pages else pages


def _read_files(names: Sequence[str] | None, pages: str) -> dict[Path, AttachedFile]:
    paths = [*map(typed_path, names or ())]
    return read_files((next(files_named(path, named_shares([path])), Path(path)) for path in paths), pages=pages)


def _attachments(question: CommandInput, files: Mapping[Path, AttachedFile]) -> list[AttachedFile]:
    return [*files.values(), *([question.document] if question.document else [])]


def _embed(
    dials: Dials, question: CommandInput | None, files: Mapping[Path, AttachedFile], *, as_json: bool, truncate: bool
) -> None:
    """Print the embedding vector of the files' and the question's text, as Ollama does."""
    if "rerank" in model_capabilities(dials.url, dials.api_key).get(dials.model, ()):
        raise BadInput(f"{dials.model} is a reranker", do=f"post a query and documents to {dials.url}/v1/rerank")
    question = question or CommandInput("")
    attachments = _attachments(question, files)
    if question.image or any(each.is_image for each in attachments) or not (attachments or question.text):
        raise BadInput(
            f"{dials.model} only computes embeddings of texts", do=f'give it a text: `meshinfer run {dials.model} "…"`'
        )
    for attachment in attachments:
        attachment.show_notices(has_vision=False)
    texts = [*(each.read(has_vision=False).text.rstrip("\n") for each in attachments), question.text]
    text = "\n\n".join(filter(None, texts))
    result = embeddings(dials.url, dials.api_key, dials.model, text, truncate=truncate, option="--truncate")
    for warning in result.get("warnings", ()):
        warn(f"Warning: {warning}.")
    if as_json:
        print_json(result)
    else:
        out.file.write(json.dumps(result["embeddings"][0], separators=(",", ":")) + "\n")
    keep_loaded(dials, "/api/embed")


def _talk(
    dials: Dials,
    system: str | None,
    question: CommandInput | None,
    files: Mapping[Path, AttachedFile],
    home: Path | None,
    *,
    as_json: bool,
    verbose: bool,
) -> None:
    messages: list[Message] = [{"role": "system", "content": system}] if system else []
    if question is None:
        from meshinfer.cli.chat.repl import converse

        converse(dials, messages, home, verbose=verbose, files=files)
        return
    # Treat the arguments as possible file names, unless they are the unquoted words of one sentence.
    words = question.words if len(question.words) == 1 or any(" " in word for word in question.words) else ()
    refuse_missing_images(dials, words)
    attachments = _attachments(question, files)
    messages.append(user_message(dials, question.typed, attachments, words, question.piped, question.image))
    with advising_pages(dials, messages, attachments, "--pages"):
        if as_json:
            answer = ask_model(dials, messages, Page(lambda _: None))
            print_json(answer.to_json(dials.model))
        else:
            answer = show_answer(dials, messages, terminal_page())
    if answer.has_filled_context:
        do = "send less, or accept a shorter response with --max-tokens"
        raise MeshinferError("the response is incomplete, because the context is full", do=do)


def read_question(words: Sequence[str], *, has_files: bool = False, pages: str = "") -> CommandInput | None:
    """Build the question from the arguments and anything piped. None means an interactive chat.

    Raises:
        BadInput: there is nothing to ask, or standard input cannot be read.
    """
    asked = [_text(os.fsencode(word), "the question") for word in words]
    reads_stdin = _STDIN in (asked[:1] + asked[-1:])
    if reads_stdin:
        asked = asked[1:] if asked[0] == _STDIN else asked[:-1]
    question = " ".join(asked)
    is_chat = not (reads_stdin or question.strip()) and is_terminal(sys.stdin)
    if is_chat or (question.strip() and not (reads_stdin or _brings_text())):
        if pages and not has_files:
            raise BadInput("there is no document to choose pages or a sheet from", do="attach one with --file")
        return None if is_chat else CommandInput(question, words=tuple(asked))
    content, pages = sys.stdin.buffer.read(), "" if has_files else pages
    if content and (pages or not _is_plain(content)):
        document = AttachedFile(content, pages=pages)
        if document.is_image:
            return CommandInput(question, image=content, words=tuple(asked))
        return CommandInput(question, words=tuple(asked), document=document)
    piped = _text(content, STANDARD_INPUT)
    if not (piped.strip() or question.strip() or has_files):
        raise BadInput(
            "there is nothing to ask: standard input is empty", do='give a question: `meshinfer chat MODEL "…"`'
        )
    # An empty pipe is no error, because CI runners and cron give every command one.
    if not piped.strip() and (reads_stdin or _redirection() == stat.S_IFREG):
        do = "check the file or the program that should supply the text" + ", or leave out -" * reads_stdin
        raise BadInput("standard input is empty", do=do)
    if not piped.strip() and _redirection():
        warn("Standard input is empty: asking without it.")
    return CommandInput(question, piped.rstrip("\n") if question else piped, words=tuple(asked))


def _redirection() -> int | None:
    """`stat.S_IFREG` if standard input is a file, and `stat.S_IFIFO` if it is a pipe."""
    with suppress(OSError, ValueError, AttributeError):
        if (kind := stat.S_IFMT(os.fstat(sys.stdin.fileno()).st_mode)) in (stat.S_IFREG, stat.S_IFIFO):
            return kind
    return None


def _brings_text() -> bool:
    """Whether to read standard input in addition to the question: it is an unread file, or a pipe.

    Raises:
        BadInput: the pipe stays silent.
    """
    try:
        number = sys.stdin.fileno()
        kind = os.fstat(number).st_mode
    except OSError, ValueError, AttributeError:  # standard input is closed, or a host program has replaced it
        return sys.stdin is not None and not sys.stdin.closed
    if stat.S_ISREG(kind):
        return os.lseek(number, 0, os.SEEK_CUR) == 0
    if not (stat.S_ISFIFO(kind) or stat.S_ISSOCK(kind)):  # a terminal or /dev/null
        return False
    if not has_input(number, SILENT_SECONDS):
        unused = f"add `< {os.devnull}` if the question needs no piped text"
        warn(f"Waiting for standard input; {unused}.")
        if not has_input(number, MOST_SILENT_SECONDS - SILENT_SECONDS):
            what = f"standard input was silent for {MOST_SILENT_SECONDS / 60:.0f} minutes"
            raise BadInput(what, do=f"write - before the question to wait longer, or {unused}")
    return True


def _is_plain(content: bytes) -> bool:
    return not (image_format(content) or is_binary(content)) and format_of(content, STANDARD_INPUT) == "text"


def _text(content: bytes, what: str) -> str:
    text, guess = decode_with_guess(content)
    if "\0" in text:
        raise BadInput(f"{what} is not text", do="remove its binary part")
    if guess:
        warn(guess_notice(what, guess))
    return text
