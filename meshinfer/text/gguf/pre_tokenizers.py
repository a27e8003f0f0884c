"""Pre-tokenizer rules, which split a text before byte-level BPE, keyed by the GGUF field `tokenizer.ggml.pre`.

The patterns are those of the original tokenizers, and apply one after the other. A name that is not listed is left to
llama.cpp. `tests/text/gguf/test_real_vocabularies.py` compares each with llama.cpp, and Qwen 4's with tiktoken.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from tokenizers import Regex, pre_tokenizers


@dataclass(frozen=True, slots=True)
class PreTokenizer:
    patterns: tuple[str, ...]
    has_whole_words: bool = False
    """Whether the vocabulary contains whole words that no BPE merge produces."""
    adds_bos: bool = False
    """Whether texts begin with a BOS token, unless the GGUF file specifies otherwise."""
    is_nfc: bool = False
    """Whether the original tokenizer applies Unicode NFC normalisation first, which llama.cpp does not."""

    def built(self) -> Any:
        """Build the `tokenizers` pre-tokenizer, preferring its built-in steps, which are faster than equivalent patterns."""
        has_gpt_2 = self.patterns[-1] == _GPT_2
        steps: list[Any] = [
            pre_tokenizers.Digits(individual_digits=True)
            if pattern == _DIGIT
            else pre_tokenizers.Split(Regex(pattern), behavior="isolated")
            for pattern in self.patterns[: -1 if has_gpt_2 else None]
        ]
        to_letters = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=has_gpt_2)
        return pre_tokenizers.Sequence([*steps, to_letters]) if steps else to_letters


_ENDINGS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_BEFORE = r"[^\r\n\p{L}\p{N}]?"
_SIGNS = r" ?[^\s\p{L}\p{N}]+"
_SPACES = r"\s*[\r\n]+|\s+(?!\S)|\s+"
_DIGIT, _THREE_DIGITS = r"\p{N}", r"\p{N}{1,3}"
_GPT_2 = rf"'s|'t|'re|'ve|'m|'ll|'d| ?\p{{L}}+| ?\p{{N}}+|{_SIGNS}|\s+(?!\S)|\s+"
_BLOOM = r" ?[^(\s|.,!?…。，、।۔،)]+"
_EAST_ASIAN = r"[\u4e00-\u9fa5\u0800-\u4e00\uac00-\ud7ff]+"
_DEEPSEEK_LETTERS = (
    r"[\p{Lu}\p{Ll}\p{Lt}&&[^\u0560-\u0588\u10c7-\u10ff\u1c80-\u1c8a\u2d00-\u2d2d\ua790-\ua7fa\uab30-\uab68"
    r"\x{10570}-\x{105bc}\x{10d50}-\x{10d85}\x{16e40}-\x{1df2a}]]"
)
_DEEPSEEK_SIGNS = r"[!-/:-~\uff01-\uff0f\uff1a-\uff5e\u2018-\u201f\u3000-\u3002]"


def _words(digits: str, letters: str = r"\p{L}+", signs: str = rf"{_SIGNS}[\r\n]*") -> str:
    return f"{_ENDINGS}|{_BEFORE}{letters}|{digits}|{signs}|{_SPACES}"


def _words_by_case(digits: str, endings: str = "") -> str:
    upper, lower = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
    words = f"{_BEFORE}{upper}*{lower}+{endings}|{_BEFORE}{upper}+{lower}*{endings}"
    return rf"{words}|{digits}|{_SIGNS}[\r\n/]*|{_SPACES}"


_CL100K = PreTokenizer((_words(_THREE_DIGITS),))
_QWEN_2 = PreTokenizer((_words(_DIGIT),))
_QWEN_3_5 = PreTokenizer((_words(_DIGIT, r"[\p{L}\p{M}]+", r" ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*"),))

PRE_TOKENIZERS: dict[str, PreTokenizer] = {
    name: rules
    for names, rules in {
        "gpt-2 phi-2 roberta-bpe mpt olmo trillion gigachat a.x-4.0 mellum granite-docling": PreTokenizer((_GPT_2,)),
        "modern-bert": PreTokenizer((_GPT_2,), is_nfc=True),
        "smollm starcoder refact command-r minerva-7b exaone mellum2": PreTokenizer((_DIGIT, _GPT_2)),
        "falcon": PreTokenizer((r"[\p{P}$+<=>^~|`]+", _GPT_2, "[0-9]{3}")),
        "llama-bpe llama3 llama-v3 falcon3 midm-2.0 lfm2": replace(_CL100K, has_whole_words=True, adds_bos=True),
        "dbrx smaug-bpe": _CL100K,
        "glm4 glm5": replace(_CL100K, has_whole_words=True),
        "minicpm5": PreTokenizer((_THREE_DIGITS, _words(r"\p{N}+")), has_whole_words=True),
        "qwen2 deepseek-r1-qwen": replace(_QWEN_2, is_nfc=True),
        "stablelm2 megrez kormo f2llmv2 domyn-edge": _QWEN_2,
        "qwen35": _QWEN_3_5,
        "qwen4": replace(_QWEN_3_5, has_whole_words=True),
        "seed-coder": PreTokenizer((_words(_DIGIT, signs=_SIGNS),)),
        "tekken pixtral": PreTokenizer((_words_by_case(_DIGIT),), has_whole_words=True, adds_bos=True),
        "gpt-4o llama4 kanana2": PreTokenizer((_words_by_case(_THREE_DIGITS, f"{_ENDINGS}?"),)),
        "poro-chat bloom gpt3-finnish": PreTokenizer((_BLOOM,)),
        "viking": PreTokenizer((_BLOOM, _DIGIT)),
        "deepseek-llm": PreTokenizer(
            (r"[\r\n]", rf"\s?{_DEEPSEEK_LETTERS}+", rf"\s?{_DEEPSEEK_SIGNS}+", r"\s+\z", _EAST_ASIAN, r"\p{N}+")
        ),
        "deepseek-coder": PreTokenizer((r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", _EAST_ASIAN, _DIGIT)),
    }.items()
    for name in names.split()
}
