"""The sampling options of all protocols: each is honoured or rejected by name. Pure.

Clients of any protocol may also send the options of llama.cpp, vLLM and text-generation-webui. Many send every option,
set to a neutral value that disables it. Neutral values are therefore accepted, as are the tuning parameters of a
disabled sampler.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, Field
from pydantic_core import PydanticKnownError

from meshinfer.api.dialect import GenerationInput
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.parameters.request_fields import Int, TokenLimit, engine_top_p, parsed_arguments, without_nulls

MAX_BIASES = 1024

DRY_BREAKERS = ("\n", ":", '"', "*")
"""The default sequence breakers for the DRY repetition penalty, as in llama.cpp."""

_ALWAYS = 2**31 - 1
_LLAMA_CPP_ORDER = ["penalties", "dry", "top_n_sigma", "top_k", "typ_p", "top_p", "min_p", "xtc", "temperature"]

REFUSED_UNLESS: Mapping[str, tuple[Any, ...]] = {
    # Mirostat is unsupported because it depends on earlier logits, which are lost in a failover.
    **dict.fromkeys(("mirostat", "mirostat_mode"), (0,)),
    **dict.fromkeys(("tfs", "tfs_z", "guidance_scale", "length_penalty", "num_beams"), (1,)),
    **dict.fromkeys(("top_a", "epsilon_cutoff", "eta_cutoff", "penalty_alpha", "smoothing_factor"), (0,)),
    **dict.fromkeys(("dynatemp_range", "no_repeat_ngram_size"), (0,)),
    **dict.fromkeys(("use_beam_search", "early_stopping", "dynamic_temperature", "temperature_last"), (False,)),
    **dict.fromkeys(("stop_token_ids", "allowed_token_ids", "bad_words", "banned_strings"), ([],)),
    "encoder_repetition_penalty": (1,),
    "adaptive_target": (-1,),
    "custom_token_bans": ("",),
    "do_sample": (True,),
    "min_keep": (0, 1),
    "penalize_newline": (True,),
    "penalize_nl": (True,),
    "samplers": ([], _LLAMA_CPP_ORDER, "edskypmxt", "edkypmxt"),
}
"""Unsupported sampling options. Each is rejected unless it has one of the listed values, which have no effect."""

# Options that only OpenAI's completion routes support. Other routes accept only the listed values, which have no
# effect.
_ONLY_IN_OPENAI: Mapping[str, tuple[Any, ...]] = {"n": (1,), "best_of": (1,), "grammar": ("",)}

IGNORED_DETAILS = frozenset(
    ("mirostat_tau", "mirostat_eta", "dynatemp_exponent", "smoothing_curve", "negative_prompt", "adaptive_decay")
)
"""Tuning parameters of unsupported samplers. They are ignored, because enabling such a sampler is rejected."""

SYNONYMS: Mapping[str, str] = {
    "repeat_penalty": "repetition_penalty",
    "repetition_penalty_range": "repeat_last_n",
    "repetition_context_size": "repeat_last_n",
    "typical": "typical_p",
    "typ_p": "typical_p",
    "nsigma": "top_n_sigma",
    "ban_eos_token": "ignore_eos",
    "random_seed": "seed",
    **dict.fromkeys(("thinking_token_budget", "thinking_budget_tokens", "reasoning_budget"), "thinking_budget"),
}

# For each sampler: the options that enable it, with their neutral values, and its tuning parameters.
_DETAILS: tuple[tuple[Mapping[str, float], tuple[str, ...]], ...] = (
    (
        {"repetition_penalty": 1, "repeat_penalty": 1, "presence_penalty": 0, "frequency_penalty": 0},
        ("repeat_last_n", "penalize_newline", "penalize_nl"),
    ),
    ({"dry_multiplier": 0}, ("dry_base", "dry_allowed_length", "dry_penalty_last_n", "dry_sequence_breakers")),
    ({"xtc_probability": 0}, ("xtc_threshold",)),
)


def _few_biases(biases: Any) -> Any:
    """Reject an oversized `logit_bias` early: building errors for 500,000 invalid items would hold the GIL for 2 s."""
    if isinstance(biases, dict) and len(biases) > MAX_BIASES:
        sizes = {"field_type": "Dictionary", "max_length": MAX_BIASES, "actual_length": len(biases)}
        raise PydanticKnownError("too_long", sizes)
    return biases


def _listed(breakers: Any) -> Any:
    """Parse DRY breakers sent as JSON text, with or without brackets, as clients of text-generation-webui do."""
    if not isinstance(breakers, str) or len(breakers) > 4096:
        return breakers
    return parsed_arguments(breakers if breakers.startswith("[") else f"[{breakers}]")


_Share = Annotated[float, Field(ge=0, le=1)]
_Window = Annotated[Int, Field(ge=-1, lt=2**31)]
_Biases = Annotated[
    dict[str, Annotated[float, Field(ge=-100, le=100)]], Field(max_length=MAX_BIASES), BeforeValidator(_few_biases)
]
_Breakers = Annotated[list[Annotated[str, Field(max_length=256)]], Field(max_length=64), BeforeValidator(_listed)]


class SamplingOptions(BaseModel):
    """The sampling fields that the request bodies of all protocols inherit."""

    temperature: Annotated[float, Field(ge=0, le=10)] | None = None
    top_p: _Share | None = None
    top_k: Annotated[Int, Field(ge=-1, lt=2**31)] | None = None
    min_p: _Share | None = None
    typical_p: _Share | None = None
    top_n_sigma: Annotated[float, Field(ge=-1, le=100)] | None = None
    presence_penalty: Annotated[float, Field(ge=-2, le=2)] | None = None
    frequency_penalty: Annotated[float, Field(ge=-2, le=2)] | None = None
    repetition_penalty: Annotated[float, Field(gt=0, le=10)] | None = None
    repeat_last_n: _Window | None = None
    """Window in tokens for the presence, frequency and repetition penalties. -1 means all tokens."""
    dry_multiplier: Annotated[float, Field(ge=0, le=100)] | None = None
    dry_base: Annotated[float, Field(ge=1, le=10)] | None = None
    dry_allowed_length: Annotated[Int, Field(ge=0, le=1024)] | None = None
    dry_penalty_last_n: _Window | None = None
    dry_sequence_breakers: _Breakers | None = None
    xtc_probability: _Share | None = None
    xtc_threshold: _Share | None = None
    min_tokens: Annotated[Int, Field(ge=0, lt=2**31)] | None = None
    ignore_eos: bool = False
    logit_bias: _Biases | None = None
    seed: Annotated[Int, Field(ge=-(2**63), lt=2**64)] | None = None
    thinking_budget: TokenLimit | None = None
    """Maximum number of reasoning tokens, after which the reasoning is forced to end. -1 means no limit."""

    @property
    def sampling(self) -> dict[str, Any]:
        """The options that the client has set, as fields of `wire.records.Sampling`.

        Raises BadParameter if a `logit_bias` key is not a token id.
        """
        given = {
            "temperature": self.temperature,
            "top_p": engine_top_p(self.top_p),
            "top_k": None if self.top_k is None else max(self.top_k, 0),  # both -1 and 0 disable top-k
            "min_p": self.min_p,
            "typical_p": None if self.typical_p == 1 else self.typical_p,
            "top_n_sigma": max(self.top_n_sigma or 0, 0) or None,
            "presence_penalty": self.presence_penalty,
            "frequency_penalty": self.frequency_penalty,
            "repetition_penalty": self.repetition_penalty,
            "penalty_last_n": self.repeat_last_n,
            "dry_multiplier": self.dry_multiplier or None,
            "dry_base": self.dry_base,
            "dry_allowed_length": self.dry_allowed_length,
            "dry_last_n": self.dry_penalty_last_n,
            "xtc_probability": self.xtc_probability or None,
            "xtc_threshold": self.xtc_threshold,
            "min_tokens": _ALWAYS if self.ignore_eos else self.min_tokens or None,
            "logit_bias": _logit_bias(self.logit_bias),
        }
        return without_nulls(given)


def with_sampling(request: GenerationInput, options: SamplingOptions) -> GenerationInput:
    """Apply a client's sampling options to `request`. Raises BadParameter for an invalid `logit_bias` key."""
    breakers = DRY_BREAKERS if options.dry_sequence_breakers is None else options.dry_sequence_breakers
    return replace(
        request,
        sampling={**request.sampling, **options.sampling},
        seed=None if options.seed is None else options.seed % 2**64,  # the engine accepts no negative seeds
        dry_breakers=tuple(filter(None, breakers)) if options.dry_multiplier else (),
        thinking_budget=first_budget(request.thinking_budget, options.thinking_budget),
    )


def first_budget(*given: Any) -> int | None:
    """Return the first valid thinking budget (a non-negative int) among the values, or None."""
    return next((each for each in given if type(each) is int and each >= 0), None)


def is_sampling_option(name: str) -> bool:
    return name in SamplingOptions.model_fields or name in SYNONYMS or name in REFUSED_UNLESS


def supported_sampling(body: Mapping[str, Any], known: Collection[str], inside: str = "") -> dict[str, Any]:
    """Drop nulls and ineffective options from `body`, and rename synonyms to the fields of `SamplingOptions`.

    Args:
        body: a request body, or the object in it that has the options.
        known: fields that the caller reads itself.
        inside: the path of that object.

    Raises:
        UnsupportedParameter: an option asks for something that is not supported.
    """
    given = without_nulls(body)
    # Drop a range of 0, which means all tokens. After renaming to `repeat_last_n`, it would mean no tokens.
    if given.get("repetition_penalty_range") == 0:
        del given["repetition_penalty_range"]
    for other, name in SYNONYMS.items():
        if other in given and other not in known:
            given.setdefault(name, given.pop(other))
    dropped = set[str](IGNORED_DETAILS)
    for switches, details in _DETAILS:
        if all(given.get(name, off) == off for name, off in switches.items()):
            dropped.update(details)
    for name, neutral in {**REFUSED_UNLESS, **_ONLY_IN_OPENAI}.items():
        if name in given and name not in known and name not in dropped:
            if given[name] not in neutral:
                path = f"{inside}.{name}" if inside else name
                raise UnsupportedParameter(path, f"'{path}' is not supported", do="leave it out")
            dropped.add(name)
    return {name: value for name, value in given.items() if name not in dropped}


def _logit_bias(biases: Mapping[str, float] | None) -> tuple[tuple[int, float], ...] | None:
    if biases is None:
        return None
    for key in biases:
        if not (key.isascii() and key.isdigit() and len(key) < 10):
            raise BadParameter("logit_bias", f"'logit_bias' has the key {key[:32]!r}", expected="token ids")
    return tuple((int(key), value) for key, value in biases.items())
