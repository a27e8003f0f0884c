"""Tokenizes the inputs of embedding models and rerankers, as sentence-transformers does.

| input                      | tokens                                           | truncation                       |
|----------------------------|--------------------------------------------------|----------------------------------|
| a text                     | `[CLS] prompt text [SEP]`, or `text <eos>`       | its end; special tokens stay     |
| a pair for a cross-encoder | `[CLS] query [SEP] document [SEP]`               | the end of the longer one, first |
| a pair for a decoder       | a chat that asks whether the document is relevant | the same                         |

In texts and cross-encoder pairs, the names of special tokens are parsed as special tokens, because some models expect
`title [SEP] abstract`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.text.files import read_object
from meshinfer.text.gguf.llama_tokenizer import LlamaTokenizer
from meshinfer.text.interface import EncodedInput
from meshinfer.text.templates.chat_template import WordFinder
from meshinfer.text.tokens.encoding import PIECE_CHARS, PLAUSIBLE_CHARS_PER_TOKEN
from meshinfer.text.tokens.tokenizer import GuardedTokenizer

QWEN_RERANKER_PROMPT = (
    "<|im_start|>system\nJudge whether the Document meets the requirements based on the Query and the Instruct "
    'provided. Note that the answer can only be "yes" or "no".<|im_end|>\n<|im_start|>user\n'
    "<Instruct>: {instruction}\n<Query>: {query}\n<Document>: {document}<|im_end|>\n"
    "<|im_start|>assistant\n<think>\n\n</think>\n\n"
)
"""The reranking prompt from Qwen3-Reranker's model card. It is copied here because the model's files lack it."""
_INSTRUCTION = "Given a web search query, retrieve relevant passages that answer the query"

_PROMPT_NAMES = {"query": ("query",), "document": ("document", "passage", "corpus")}
_CUT_TOKENS = 16
"""Safety margin: truncating a text changes at most this many of the tokens before the cut."""


@dataclass(frozen=True, slots=True)
class _Frame:
    """The special tokens around a text or a pair."""

    before: list[int]
    between: list[int]
    after: list[int]
    has_types: bool = False


class InputEncoder:
    """Tokenizes embedding and reranking inputs. Thread-safe. See `TextSide.encode_inputs` and `encode_pairs`."""

    def __init__(self, tokenizer: GuardedTokenizer | LlamaTokenizer, directory: Path | None) -> None:
        def settings(name: str) -> Mapping[str, Any]:
            return read_object(directory / name) if directory else {}

        self._tokenizer = tokenizer
        self._special_words = WordFinder(tokenizer.secret_names)
        self._is_lower_case = settings("sentence_bert_config.json").get("do_lower_case") is True
        model = settings("config_sentence_transformers.json")
        listed = model.get("prompts")
        prompts = listed.items() if isinstance(listed, dict) else ()
        self._prompts = {name: prompt for name, prompt in prompts if isinstance(prompt, str)}
        self._default_prompt = self._prompts.get(str(model.get("default_prompt_name")), "")
        tokenizer_config = settings("tokenizer_config.json")
        self._frame = self._text_frame(tokenizer_config, str(settings("config.json").get("model_type")))
        is_chat_model = tokenizer.token_to_id("<|im_start|>") is not None
        self._pair_prompt = _rerank_template(tokenizer_config) or (QWEN_RERANKER_PROMPT if is_chat_model else "")

    def encode_inputs(
        self, inputs: Sequence[str | Sequence[int]], max_tokens: int, role: str = ""
    ) -> list[EncodedInput]:
        named = (self._prompts[name] for name in _PROMPT_NAMES.get(role, ()) if name in self._prompts)
        prompt, frame = next(named, self._default_prompt), self._frame
        texts = [self._with_special(self._cased(prompt + each)) for each in inputs if isinstance(each, str)]
        encoded = iter(self._encode_prefixes(texts, max_tokens))
        room = _text_token_budget(frame, max_tokens)
        # As sentence-transformers counts them: the prompt alone, without its last special token.
        alone = self._tokenizer.encode(self._with_special(self._cased(prompt))) if prompt else []
        prompt_tokens = len((*frame.before, *alone, *frame.after[:-1])) if prompt else 0
        found: list[EncodedInput] = []
        for each in inputs:
            ids, length = next(encoded) if isinstance(each, str) else _unframed(list(each), frame)
            framed = (*frame.before, *ids[:room], *frame.after)
            found.append((framed, 0, length + max_tokens - room, prompt_tokens if isinstance(each, str) else 0))
        return found

    def encode_pairs(
        self,
        query: str,
        documents: Sequence[str],
        max_tokens: int,
        instruction: str = "",
        document_tokens: int | None = None,
    ) -> list[EncodedInput]:
        if self._pair_prompt:
            frame, (query_space, space) = self._prompt_frame(instruction)
            texts = [query_space + query, *(space + document for document in documents)]
        else:
            frame, texts = self._pair_frame(), [self._with_special(each) for each in (query, *documents)]
        room = _text_token_budget(frame, max_tokens)
        (first, first_length), *others = self._encode_prefixes(texts, max_tokens)
        found: list[EncodedInput] = []
        for second, whole_length in others:
            length = min(whole_length, document_tokens or whole_length)
            first_kept, kept = longest_first(first_length, length, room)
            start = (*frame.before, *first[:first_kept], *frame.between)
            ids = (*start, *second[:kept], *frame.after)
            found.append((ids, len(start) if frame.has_types else 0, first_length + length + max_tokens - room, 0))
        return found

    def _cased(self, text: str) -> str:
        return text.strip().lower() if self._is_lower_case else text.strip()

    def _with_special(self, text: str) -> str:
        return self._special_words.replace(text, self._tokenizer.secret_names.__getitem__)

    def _encode_prefixes(self, texts: Sequence[str], max_tokens: int) -> list[tuple[list[int], int]]:
        """Tokenize each text far enough for `max_tokens` tokens, and return (ids, total token count) for each.

        The count is extrapolated if only a prefix of the text was tokenized.
        """
        chars = PLAUSIBLE_CHARS_PER_TOKEN * max_tokens + PIECE_CHARS
        found: list[tuple[list[int], int]] = []
        for text, first in zip(texts, self._tokenizer.encode_batch([text[:chars] for text in texts]), strict=True):
            ids, read = first, chars
            # Read further if the tokens are unusually long, as in runs of spaces.
            while read < len(text) and len(ids) < max_tokens + _CUT_TOKENS:
                read *= 8
                ids = self._tokenizer.encode(text[:read])
            found.append((ids, len(ids) * max(read, len(text)) // read))
        return found

    def _text_frame(self, tokenizer_config: Mapping[str, Any], model_type: str) -> _Frame:
        bare, framed = self._tokenizer.encode("a"), self._tokenizer.encode("a", add_special=True)
        start = next((at for at in range(len(framed)) if framed[at : at + len(bare)] == bare), 0)
        after = framed[start + len(bare) :]
        # Append the end-of-sequence token if tokenizer.json does not, because decoder models pool at that token.
        if not after:
            end = "<|endoftext|>" if model_type == "qwen3" else None
            end = tokenizer_config.get("eos_token") if tokenizer_config.get("add_eos_token") is True else end
            end_id = self._tokenizer.token_to_id(end) if isinstance(end, str) else None
            after = [] if end_id is None else [end_id]
        return _Frame(framed[:start], [], after)

    def _pair_frame(self) -> _Frame:
        """The special tokens around a pair of texts, derived here because GGUF files have no template for pairs.

        The layout is BERT's, or RoBERTa's `<s> a </s></s> b </s>` without token types.
        """
        before, after = self._frame.before, self._frame.after
        is_roberta = after == [self._tokenizer.token_to_id("</s>")]
        return _Frame(before, after * 2 if is_roberta else after, after, has_types=not is_roberta)

    def _prompt_frame(self, instruction: str) -> tuple[_Frame, tuple[str, str]]:
        """The fixed tokens of the reranking prompt, and the leading spaces to tokenize with the query and document."""
        prompt = self._with_special(self._pair_prompt)
        before, between, after = re.split(r"\{query\}|\{document\}", prompt)
        before = before.replace("{instruction}", _INSTRUCTION).replace(_INSTRUCTION, instruction or _INSTRUCTION)
        start, middle, end = self._tokenizer.encode_batch([before.removesuffix(" "), between.removesuffix(" "), after])
        return _Frame(start, middle, end), (" " * before.endswith(" "), " " * between.endswith(" "))


def longest_first(first: int, second: int, room: int) -> tuple[int, int]:
    """How many tokens of each text fit in `room`, by the `longest_first` truncation strategy of `tokenizers`."""
    shorter = min(first, second, room // 2)
    longer = min(max(first, second), room - shorter)
    return (longer, shorter) if first > second else (shorter, longer)


def _text_token_budget(frame: _Frame, max_tokens: int) -> int:
    special = len(frame.before) + len(frame.between) + len(frame.after)
    if special >= max_tokens:
        raise BadInput(f"an input may have {max_tokens} tokens", expected=f"more than its {special} fixed tokens")
    return max_tokens - special


def _unframed(ids: list[int], frame: _Frame) -> tuple[list[int], int]:
    """Strip the surrounding special tokens if the client sent them. Returns the ids and their count."""
    if ids[: len(frame.before)] == frame.before:
        del ids[: len(frame.before)]
    if frame.after and ids[-len(frame.after) :] == frame.after:
        del ids[-len(frame.after) :]
    return ids, len(ids)


def _rerank_template(tokenizer_config: Mapping[str, Any]) -> str:
    """A GGUF file's `rerank` template, or an empty string.

    It has `{query}` and `{document}` placeholders, not Jinja.
    """
    templates = tokenizer_config.get("chat_template")
    for entry in templates if isinstance(templates, list) else ():
        source = entry.get("template") if isinstance(entry, dict) and entry.get("name") == "rerank" else None
        if isinstance(source, str) and re.findall(r"\{(query|document)\}", source) == ["query", "document"]:
            return source
    return ""
