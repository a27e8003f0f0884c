"""Builds a model's tokenizer from its files, with the same special tokens as transformers.

`tokenizer.json` may omit special tokens, and other files may set their flags. As in transformers, tokens are added
from:

1. `added_tokens_decoder` in tokenizer_config.json. Only models without it use special_tokens_map.json and
   added_tokens.json.
2. Tokens that a setting names, such as `eos_token` or `image_token`. Templates read them as variables.
3. `extra_special_tokens`, formerly `additional_special_tokens`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

from meshinfer.base.errors import CorruptModel
from meshinfer.models.formats.filenames import GGUF_VOCABULARY
from meshinfer.models.formats.gguf import NEEDS_LLAMA, read_header
from meshinfer.text.files import read_object, read_text
from meshinfer.text.gguf.tokenizer import own_words
from meshinfer.text.tokens.detokenizer import TokenBytes
from meshinfer.text.tokens.encoding import ANCHOR, encode, secret_name

_GENERIC_CLASSES = ("PreTrainedTokenizerFast", "TokenizersBackend")
"""Tokenizer classes of transformers that use tokenizer.json unchanged and have no default named tokens."""

_LLAMA_CLASSES = ("LlamaTokenizer", "LlamaTokenizerFast")
_TYPES_WITHOUT_LLAMA_RULES = frozenset((
    "ernie4_5", "ernie4_5_moe", "glm", "glm4", "glm4_moe", "glm4_moe_lite", "gpt_bigcode", "granite", "granitemoe",
    "granitemoehybrid", "internlm2", "internlm3", "jamba", "kimi_k25", "kimi_linear", "mimo_v2_flash", "minicpm3",
    "ministral3", "mistral", "mistral3", "mixtral", "nemotron", "olmo2", "olmo3", "olmo_hybrid", "phi3", "phimoe",
    "pixtral", "qwen2", "qwen3_5", "qwen3_5_moe", "stablelm",
))  # fmt: skip
"""The model types for which transformers ignores a `tokenizer_class` of `LlamaTokenizer`."""
_TYPES_WITH_WHOLE_WORDS = ("qwen4", "qwen4_text", "qwen4_moe", "qwen4_moe_text")
"""The model types that need `ignore_merges`, which is lost if transformers saves their tokenizer as Qwen3.5's."""

_FLAGS = ("lstrip", "rstrip", "single_word", "normalized", "special")
_MARKER_CHARACTERS = frozenset("<>[]|{}")


class GuardedTokenizer:
    """A tokenizer that recognises special tokens only by their secret names. See `text.model`."""

    def __init__(self, tokenizer: Tokenizer, named_tokens: Mapping[str, str], secret: str) -> None:
        """Take ownership of `tokenizer`, which is modified and must not be used elsewhere."""
        self._tokenizer = tokenizer
        self.size = tokenizer.get_vocab_size()
        special = _mark_special(tokenizer, named_tokens)
        self.special_text = {token_id: token.content for token_id, token in special.items()}
        self.secret_names, self._real_ids = _add_secret_names(tokenizer, special, secret)
        """Maps from a special token's text to its secret name, and from the secret name's id to the real id."""
        tokenizer.encode_special_tokens = True
        self.adds_space = any((tokenizer.id_to_token(each) or "").startswith("▁") for each in self.encode(ANCHOR)[:1])
        """Whether the tokenizer prepends a space to every text."""

    def token_to_id(self, token: str) -> int | None:
        return self._tokenizer.token_to_id(token)

    def token_bytes(self, silent_ids: Collection[int]) -> TokenBytes:
        """The mapping from token ids to bytes. Tokens in `silent_ids` produce no text in a completion."""
        return TokenBytes(self._tokenizer, {*silent_ids, *self._real_ids})

    def encode(self, text: str, *, add_special: bool = False) -> list[int]:
        """The token ids of `text`. `add_special`: with the tokens that the model expects around a text."""
        return [self._real_ids.get(each, each) for each in encode(self._tokenizer, text, add_special=add_special)]

    def encode_batch(self, texts: Sequence[str]) -> list[list[int]]:
        """The token ids of each text, encoded in parallel on all cores."""
        real, encodings = self._real_ids, self._tokenizer.encode_batch_fast(list(texts), add_special_tokens=False)
        lists = (encoding.ids for encoding in encodings)
        return [ids if real.keys().isdisjoint(ids) else [real.get(each, each) for each in ids] for ids in lists]


def _mark_special(tokenizer: Tokenizer, named_tokens: Mapping[str, str]) -> dict[int, AddedToken]:
    """Return the special tokens by id, after flagging the added tokens in `named_tokens` as special too.

    A named token from the base vocabulary stays ordinary, because some models use an ordinary word as padding.
    """
    added = tokenizer.get_added_tokens_decoder()
    named = [token for token in added.values() if not token.special and token.content in named_tokens.values()]
    tokenizer.add_special_tokens(named)
    contents = {token.content for token in named}
    return {token_id: token for token_id, token in added.items() if token.special or token.content in contents}


def _add_secret_names(
    tokenizer: Tokenizer, special: Mapping[int, AddedToken], secret: str
) -> tuple[dict[str, str], dict[int, int]]:
    """Add a secret alias for each special token. Return the maps {token text: alias} and {alias id: real id}."""
    names = {token_id: secret_name(secret, token_id) for token_id in special}
    # Do not copy the `normalized` and `single_word` flags, so that a secret name matches wherever the template wrote
    # it. A name that failed to match would be tokenized as text, and leak the secret into the prompt.
    tokenizer.add_tokens(
        [
            AddedToken(names[token_id], lstrip=token.lstrip, rstrip=token.rstrip, normalized=False, special=False)
            for token_id, token in special.items()
        ]
    )
    real_ids: dict[int, int] = {}
    for token_id, name in names.items():
        name_id = tokenizer.token_to_id(name)
        assert name_id is not None, "just added"
        real_ids[name_id] = token_id
    return {token.content: names[token_id] for token_id, token in special.items()}, real_ids


def load_tokenizer(
    directory: Path, tokenizer_config: Mapping[str, Any], config: Mapping[str, Any]
) -> tuple[Tokenizer, dict[str, str]]:
    """The tokenizer of the model in `directory`, and its named tokens: {"eos_token": "</s>", …}.

    Raises:
        CorruptModel: a file is missing, unreadable or malformed.
    """
    tokenizer = _read_tokenizer(directory / "tokenizer.json")
    padding = tokenizer.padding
    # Disable truncation and padding. Some files retain these settings from training, and they would affect every
    # prompt.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    _apply_llama_rules(tokenizer, tokenizer_config, config)
    if config.get("model_type") in _TYPES_WITH_WHOLE_WORDS and isinstance(tokenizer.model, models.BPE):
        tokenizer.model.ignore_merges = True
    settings = {**({"pad_token": padding["pad_token"]} if padding else {}), **tokenizer_config}
    listed = settings.get("added_tokens_decoder")
    legacy: dict[str, Any] = {}
    if not isinstance(listed, dict):
        settings |= read_object(directory / "special_tokens_map.json")
        legacy = read_object(directory / "added_tokens.json")
    named = _default_names(tokenizer, settings, config) | _named_tokens(settings)
    extra = _extra_tokens(settings)
    if isinstance(listed, dict):
        added = _by_id(listed)
    else:
        special = {*map(_text, named.values()), *map(_text, extra)}
        by_id = sorted((token_id, text) for text, token_id in legacy.items() if type(token_id) is int)
        added = [AddedToken(text, special=text in special) for _, text in by_id]
    _add_missing(tokenizer, added, named, extra)
    return tokenizer, {name: _text(value) for name, value in named.items()}


def vocabulary_difference(one: Path, other: Path) -> str:
    """Describe the first difference between two models' vocabularies; empty if they match.

    Blocks for up to a second.

    Added tokens do not count: an instruct model has more of them than its base model, and texts hardly contain any.

    Raises:
        CorruptModel: a tokenizer is missing or malformed.
    """
    are_gguf = all((each / GGUF_VOCABULARY).exists() for each in (one, other))
    words, others = _own_words(one, are_gguf), _own_words(other, are_gguf)
    different = sorted((number, word) for word, number in words.items() if others.get(word) != number)
    if different:
        number, word = different[0]
        return f"token {number} of {len(words)} is {word!r} only in the first one"
    return f"it has {len(others)} tokens instead of {len(words)}" if len(others) != len(words) else ""


def _own_words(directory: Path, from_gguf: bool) -> dict[str, int]:
    """The base vocabulary as a map from token to id, without added tokens."""
    if from_gguf or read_object(directory / "tokenizer_config.json").get(NEEDS_LLAMA) is True:
        return own_words(read_header(directory / GGUF_VOCABULARY).metadata)
    return _read_tokenizer(directory / "tokenizer.json").get_vocab(with_added_tokens=False)


def _read_tokenizer(path: Path) -> Tokenizer:
    text = read_text(path)
    if text is None:
        raise CorruptModel(
            f"{path.name} is missing in {path.parent}",
            expected="a model with a fast tokenizer (code that comes with a model is not run)",
            do="pull the model again",
        )
    try:
        return Tokenizer.from_str(text)
    except Exception as error:  # tokenizers raises bare Exception, whatever is wrong with the file
        raise CorruptModel(f"{path} is not a tokenizer: {str(error)[:300]}", do="pull the model again") from error


def _apply_llama_rules(tokenizer: Tokenizer, settings: Mapping[str, Any], config: Mapping[str, Any]) -> None:
    """Apply the leading-space rules of transformers' `LlamaTokenizer`, which override tokenizer.json."""
    model, model_type = tokenizer.model, config.get("model_type")
    declared = settings.get("tokenizer_class") or config.get("tokenizer_class")
    if declared not in _LLAMA_CLASSES or model_type is None or model_type in _TYPES_WITHOUT_LLAMA_RULES:
        return
    if not isinstance(model, models.BPE) or "ByteLevel" in f"{tokenizer.pre_tokenizer}{tokenizer.decoder}":
        return
    has_space = settings.get("add_prefix_space") is not False
    scheme = ("always" if settings.get("legacy") else "first") if has_space else "never"
    tokenizer.normalizer = None
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)
    steps: list[Any] = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
    tokenizer.decoder = decoders.Sequence([*steps, *([decoders.Strip(" ", 1, 0)] if has_space else [])])


def _default_names(tokenizer: Tokenizer, settings: Mapping[str, Any], config: Mapping[str, Any]) -> dict[str, Any]:
    """Look up BOS and EOS by their ids in config.json, for old models such as GPT-2 whose tokenizer settings omit them."""
    if settings.get("tokenizer_class") in _GENERIC_CLASSES:
        return {}
    names: dict[str, Any] = {}
    for name in ("bos_token", "eos_token"):
        token_id = config.get(f"{name}_id")
        if name not in settings and type(token_id) is int and 0 <= token_id < 2**31:
            names[name] = tokenizer.id_to_token(token_id)
    return {name: text for name, text in names.items() if text}


def named_tokens_of(settings: Mapping[str, Any]) -> dict[str, str]:
    """Map each token setting, such as `eos_token`, to the token's text."""
    return {name: _text(value) for name, value in _named_tokens(settings).items()}


def _named_tokens(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Collect the token settings, such as `eos_token`. Each value is a string, or an object with a `content` field."""
    extra = settings.get("extra_special_tokens")
    named = {key: value for key, value in settings.items() if key.endswith("_token")}
    if isinstance(extra, dict):
        named |= extra
    return {name: value for name, value in named.items() if _text(value)}


def _extra_tokens(settings: Mapping[str, Any]) -> list[Any]:
    extra = settings.get("extra_special_tokens") or settings.get("additional_special_tokens")
    return [value for value in extra if _text(value)] if isinstance(extra, list) else []


def _by_id(listed: Mapping[str, Any]) -> list[AddedToken]:
    try:
        pairs = sorted((int(token_id), value) for token_id, value in listed.items() if _text(value))
    except (ValueError, TypeError) as error:
        raise CorruptModel(
            f"added_tokens_decoder in tokenizer_config.json is malformed: {error}", do="pull the model again"
        ) from error
    return [_added_token(value, special=False) for _, value in pairs]


def _add_missing(tokenizer: Tokenizer, added: list[AddedToken], named: Mapping[str, Any], extra: list[Any]) -> None:
    known = {token.content for token in tokenizer.get_added_tokens_decoder().values()}
    known |= {token.content for token in added}
    missing: dict[str, AddedToken] = {}
    for name, value in named.items():
        # Skip a padding token that is an ordinary word. If it became a special token, the word would vanish from
        # completions.
        is_word = name == "pad_token" and not _MARKER_CHARACTERS.intersection(_text(value))
        if not is_word:
            missing.setdefault(_text(value), _added_token(value, special=True))
    for value in extra:
        missing.setdefault(_text(value), _added_token(value, special=True))
    tokenizer.add_tokens([*added, *(token for text, token in missing.items() if text not in known)])


def _added_token(value: Any, *, special: bool) -> AddedToken:
    given = value if isinstance(value, dict) else {}
    flags = {name: bool(given[name]) for name in _FLAGS if given.get(name) is not None}
    return AddedToken(_text(value), **({"special": special} | flags))


def _text(value: Any) -> str:
    text = value.get("content") if isinstance(value, dict) else value
    return text if isinstance(text, str) else ""
