"""Tokenizes the prompts of a request: a conversation, texts to continue, token ids, or an exact prompt. Pure."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import count

from meshinfer.api.dialect import ExactPrompt, GenerationInput
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.images.parts import ImageSource, with_parts
from meshinfer.api.parameters.structured_output import grammar_for
from meshinfer.api.prompting.truncation import Messages, Truncation, fit_conversation
from meshinfer.base.long_text import join_in_steps
from meshinfer.text.interface import KEEPS_REASONING, TextSide
from meshinfer.wire.images import IMAGE_MARK, Image, ImageLayout, PromptImage, place_image
from meshinfer.wire.records import PromptOutline

_MAX_REQUEST_TOKENS = 4_000_000
"""Maximum number of tokens in a list of prompts. This many token ids use 150 MB of memory."""


@dataclass(frozen=True, slots=True)
class Prompt:
    """One tokenized prompt."""

    token_ids: tuple[int, ...]
    echo: str = ""
    """The text to echo at the start of each completion of this prompt."""
    grammar: str = ""
    """The grammar that the completions must match (see `structured_output`). Empty if unconstrained."""
    dropped_messages: int = 0
    outline: PromptOutline = field(default_factory=PromptOutline)
    images: tuple[PromptImage, ...] = ()


LaidOutImages = Sequence[tuple[Image, ImageLayout]]
"""Each image of a request with its token layout, in the order of the messages."""


def tokenised_prompts(
    request: GenerationInput,
    model: TextSide,
    vocab_size: int,
    seed: int,
    most_tokens: int,
    truncation: Truncation | None = None,
    images: LaidOutImages = (),
    cache_salt: str | None = None,
) -> tuple[Prompt, ...]:
    """Tokenize the request's prompts and build their grammars. Call this in a thread: it can take seconds.

    The result has at least one prompt. With `truncation`, a long conversation loses its oldest turns. For
    `cache_salt`, see `TextSide.render_chat`.

    Raises:
        BadInput: `request` is a conversation, and the model has no chat template or its template rejects it; or the format of
            the completion cannot be compiled.
        BadParameter: a given token id is not in the vocabulary, the model has no tokens for a suffix, or a list of
            prompts has too many tokens.
        PromptTooLong: a prompt certainly has more than `most_tokens`.
    """
    if request.exact_prompt is not None:
        return (Prompt(exact_prompt_ids(request.exact_prompt, model, vocab_size, seed)),)
    if request.suffix:
        return _listed((_to_fill(prefix, request, model, most_tokens) for prefix in request.prompts), request, model)
    if request.prompts:
        prompts = (_to_continue(prompt, request.echo, model, vocab_size, most_tokens) for prompt in request.prompts)
        return _listed(prompts, request, model)
    is_chat = not request.is_raw and (request.plain_prompt is None or model.has_chat_template)
    placed: dict[int, tuple[PromptImage, ...]] = {}
    """The image positions of each rendering attempt, by its number of messages. Truncation may render several times."""

    def render(messages: Messages) -> tuple[int, ...]:
        if not images:
            return render_text(messages)
        marked = render_text(messages) if is_chat else _plain_with_images(messages, model, most_tokens)
        token_ids, placed[len(messages)] = _with_images(marked, images, model)
        return token_ids

    def render_text(messages: Messages) -> tuple[int, ...]:
        if not is_chat:
            is_whole = len(messages) == len(request.messages)
            text = (request.plain_prompt or "") if is_whole else plain_text(messages)
            return _to_continue(text, False, model, vocab_size, most_tokens).token_ids
        listed = request.tools.listed if request.tools else ()
        return model.render_chat(
            messages,
            tools=listed or None,
            template_arguments={**(KEEPS_REASONING if listed else {}), **request.template_arguments},
            most_tokens=most_tokens,
            continue_last=request.continues_last,
            cache_salt=cache_salt,
        )

    messages = _with_image_parts(request.messages, images) if images else request.messages
    if truncation is None:
        token_ids, dropped = render(messages), 0
    else:
        token_ids, dropped = fit_conversation(messages, render, truncation)
    prompt = Prompt(token_ids, dropped_messages=dropped, images=placed.get(len(messages) - dropped, ()))
    return (_finished(prompt, request, model, is_chat=is_chat),)


def _listed(prompts: Iterable[Prompt], request: GenerationInput, model: TextSide) -> tuple[Prompt, ...]:
    """Add the grammar and outline to each prompt of a list, and enforce the limit on their total tokens.

    The request's suffix counts once for each prompt.
    """
    finished, tokens = list[Prompt](), 0
    for prompt in prompts:
        tokens += len(prompt.token_ids)
        if finished and tokens > _MAX_REQUEST_TOKENS:
            what = f"'prompt' has more than {_MAX_REQUEST_TOKENS} tokens in total"
            raise BadParameter("prompt", what, do="divide it into several requests")
        if finished and not request.shows_prompt:  # outside a chat, the grammar does not depend on the prompt
            finished.append(replace(prompt, grammar=finished[0].grammar, outline=model.outline(prompt.token_ids)))
        else:
            finished.append(_finished(prompt, request, model, is_chat=False))
    return tuple(finished)


def _with_image_parts(messages: Messages, images: LaidOutImages) -> Messages:
    indexes = count()

    def part(_: ImageSource) -> dict[str, str | int]:
        index = next(indexes)
        tokens = len(images[index][1].token_ids)  # truncation needs each image's length
        return {"type": "image", "index": index, "tokens": tokens}

    return with_parts(messages, part)


def _with_images(
    marked: Sequence[int], images: LaidOutImages, model: TextSide
) -> tuple[tuple[int, ...], tuple[PromptImage, ...]]:
    """Replace each image mark in a prompt by that image's tokens."""
    token_ids: list[int] = []
    placed: list[PromptImage] = []
    follows_image = False
    for token_id in marked:
        ids, place = [token_id], None
        if token_id >= IMAGE_MARK:
            image, layout = images[token_id - IMAGE_MARK]
            ids, place = place_image(image.digest, layout, 0)
        if token_ids and (place or follows_image):
            # Drop a duplicate image-start token. For Inkling models, the chat template and llama.cpp's image layout
            # each emit one.
            if not follows_image and token_ids[-1] == ids[0] and model.special_name(ids[0]):
                token_ids.pop()
            elif merged := _merged_newlines(token_ids[-1], ids[0], model):
                token_ids.pop()
                ids[:1] = merged
        if place:
            placed.append(replace(place, start=len(token_ids)))
        token_ids += ids
        follows_image = place is not None
    return tuple(token_ids), tuple(placed)


def _merged_newlines(one: int, other: int, model: TextSide) -> tuple[int, ...]:
    """Merge two newline tokens into one, or return an empty tuple if that is not possible.

    This is needed because Gemma 3's image layout begins and ends with newlines.
    """
    texts = [model.token_text(each)[0] for each in (one, other)]
    merged = model.encode_answer("".join(texts)) if all(set(text) == {"\n"} for text in texts) else ()
    return merged if len(merged) == 1 else ()


def _plain_with_images(messages: Messages, model: TextSide, most_tokens: int) -> list[int]:
    """Tokenize a conversation without a chat template, marking its images as `TextSide.render_chat` does."""
    texts, marks = [""], list[int]()
    for message in messages:
        content = message["content"]
        for part in content if isinstance(content, list) else [{"text": content}]:
            if "text" in part:
                texts[-1] += part["text"] + ("\n\n" if message["role"] == "system" else "")
            else:
                marks.append(IMAGE_MARK + part["index"])
                texts.append("")
    token_ids = [*_encode(texts[0], model, most_tokens)]
    for mark, text in zip(marks, texts[1:], strict=True):
        token_ids += mark, *model.encode_text(text, most_tokens=most_tokens, add_special=False)
    return token_ids


def plain_text(messages: Messages) -> str:
    """A conversation as one text, for a model without a chat template."""
    system = [f"{message['content']}\n\n" for message in messages if message["role"] == "system"]
    return join_in_steps([*system, *(str(message["content"]) for message in messages if message["role"] != "system")])


def _finished(prompt: Prompt, request: GenerationInput, model: TextSide, *, is_chat: bool) -> Prompt:
    """Add the grammar and turn outline to a prompt. For a `shows_prompt` request, add the rendered text instead."""
    if request.shows_prompt:
        return replace(prompt, echo=model.prompt_text(prompt.token_ids))
    grammar = grammar_for(request, model, prompt.token_ids, is_chat=is_chat)
    return replace(prompt, grammar=grammar, outline=model.outline(prompt.token_ids))


def _to_fill(prefix: str | tuple[int, ...], request: GenerationInput, model: TextSide, most_tokens: int) -> Prompt:
    if not model.infill_stop_ids:
        raise UnsupportedParameter(
            "suffix",
            # Editors look for Ollama's words "does not support insert".
            f"{request.model_id} does not support insert: it has no fill-in-the-middle tokens for 'suffix'",
            do="leave it out, or use a code model such as Qwen2.5-Coder",
        )
    if not isinstance(prefix, str):
        raise BadParameter("prompt", "'prompt' has token ids", expected="a text, because there is a 'suffix'")
    return Prompt(model.encode_infill(prefix, request.suffix, most_tokens=most_tokens), prefix if request.echo else "")


def _to_continue(
    prompt: str | tuple[int, ...], echo: bool, model: TextSide, vocab_size: int, most_tokens: int
) -> Prompt:
    if isinstance(prompt, str):
        # An empty prompt becomes the end-of-text token, which precedes each new text in training.
        token_ids = _encode(prompt, model, most_tokens) or model.stop_token_ids[:1]
        if not token_ids:
            raise BadParameter("prompt", "'prompt' is empty", expected="a text for this model to continue")
        return Prompt(token_ids, prompt if echo else "")
    _check_ids(prompt, "prompt", vocab_size)
    return Prompt(prompt, model.prompt_text(prompt) if echo else "")


def _encode(text: str, model: TextSide, most_tokens: int) -> tuple[int, ...]:
    """Tokenize a text, without duplicating the BOS token if the text already begins with it."""
    token_ids = model.encode_text(text, most_tokens=most_tokens)
    added = model.encode_text("")[:1]
    return token_ids[1:] if added and token_ids[:2] == added * 2 else token_ids


def _check_ids(token_ids: tuple[int, ...], param: str, vocab_size: int) -> None:
    for token_id in token_ids:
        if token_id >= vocab_size:
            raise BadParameter(param, f"'{param}' has token {token_id}", expected=f"token ids below {vocab_size}")


def exact_prompt_ids(prompt: ExactPrompt, model: TextSide, vocab_size: int, seed: int) -> tuple[int, ...]:
    """The token ids of `prompt`. Call this in a thread, because it takes a millisecond per thousand tokens.

    Unless ids are given, tokens are random, so that benchmark prompts never hit the prefix cache. The same seed gives the
    same prompt. Special tokens are excluded, because a model may treat the text after them differently.

    Raises:
        BadParameter: a given id is not in the vocabulary.
    """
    _check_ids(prompt.token_ids, "prompt_ids", vocab_size)
    return prompt.token_ids or _random_ids(prompt.random_tokens, model, min(vocab_size, model.vocab_size), seed)


def _random_ids(count: int, model: TextSide, vocab_size: int, seed: int) -> tuple[int, ...]:
    dice = random.Random(seed)  # noqa: S311 - for a repeatable prompt, not a secret
    ids: list[int] = []
    while len(ids) < count:
        token_id = dice.randrange(vocab_size)
        _, data = model.token_text(token_id)
        if data:  # special tokens have no bytes
            ids.append(token_id)
    return tuple(ids)
