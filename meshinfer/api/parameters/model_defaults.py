"""Applies default options in the same order of precedence for all protocols.

Each option takes its value from the first of these sources that sets it:

1. the request;
2. the model's settings: first those from `create`, then those from its Ollama Modelfile;
3. the sampling that the model's authors recommend, from its files and the catalogue (`models.sampling`);
4. the protocol's default.

The protocol adapters have already applied sources 1 and 4. Any value that the body does not set is therefore a protocol
default, which this module may override.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from meshinfer.api.dialect import GenerationInput
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.validation import validated
from meshinfer.api.images.parts import without_images
from meshinfer.api.ollama.options import Options, effective, with_penalty_window
from meshinfer.api.ollama.request import DEFAULT_SAMPLING, think_arguments
from meshinfer.api.openai.completions import DEFAULT_MAX_TOKENS
from meshinfer.api.parameters.request_fields import positive_limit, refuse_misspelt, without_nulls
from meshinfer.api.parameters.sampling_options import SYNONYMS, supported_sampling, with_sampling
from meshinfer.api.prompting.billing_line import without_billing_lines
from meshinfer.api.prompting.prompts import plain_text
from meshinfer.api.security.access import IS_OWNER_CALLING
from meshinfer.base.errors import BadInput
from meshinfer.models.modelfile import OTHER_NAMES, PARAMETERS, STORED_KEY, Modelfile
from meshinfer.models.sampling import recommended_sampling
from meshinfer.text.files import read_object
from meshinfer.text.interface import TextSide
from meshinfer.text.library import TextLibrary
from meshinfer.text.templates.late_changes import EARLIER_REASONING
from meshinfer.wire.model_records import ModelSettings

_NAMES = {**SYNONYMS, **OTHER_NAMES, **{name: name for name in PARAMETERS}}
"""Maps each request field name, including aliases, to the canonical name of the parameter that it sets."""
_THINK_FIELDS = ("think", "thinking", "enable_thinking", "reasoning", "reasoning_effort", "chat_template_kwargs")
_PENALTIES = ("presence_penalty", "frequency_penalty", "repetition_penalty")
_THINK_SWITCHES = ("enable_thinking", "thinking")


def given_parameters(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters that a request body of any protocol sets explicitly, even to a neutral value."""
    options = body.get("options")
    places: list[Mapping[str, Any]] = [body, options] if isinstance(options, Mapping) else [body]
    given = {name: each[field] for each in places for field, name in _NAMES.items() if each.get(field) is not None}
    return given | ({"think": True} if any(body.get(field) is not None for field in _THINK_FIELDS) else {})


def visible_settings(settings: ModelSettings) -> ModelSettings:
    """Return the settings that the caller may read. Only the owner reads the messages: they may be a saved chat."""
    return settings if IS_OWNER_CALLING.get() else replace(settings, messages=())


def with_defaults(
    request: GenerationInput, settings: ModelSettings, given: Mapping[str, Any], suggested: Collection[str] = ()
) -> GenerationInput:
    """Apply the model's `settings` to every parameter that the request has not `given`.

    Protocol defaults are removed for the parameters in `suggested`, so that the model's recommended values apply.
    """
    if request.exact_prompt is not None:  # benchmarks ignore model settings, so that results are comparable
        return request
    replaced = {name for name in DEFAULT_SAMPLING if name in suggested and name not in given}
    sampling = {name: value for name, value in request.sampling.items() if name not in replaced}
    request = _with_conversation(replace(request, sampling=sampling), settings)
    if not (parameters := settings.options):
        return request
    own = validated(Options, {name: value for name, value in parameters.items() if name not in given})
    # Validate the model's and the request's options together, because a request may tune a sampler that the model
    # enables.
    options = validated(Options, supported_sampling(with_penalty_window(parameters) | dict(given), ()))
    # The model's `num_predict` replaces only a default token limit. It must not change the limit of a request that only
    # loads the model or counts tokens.
    has_own_limit = own.num_predict and request.max_new_tokens in {None, DEFAULT_MAX_TOKENS}
    thinking = partial(_with_thinking, think=parameters.get("think"), is_given="think" in given)
    messages = (
        {**each, EARLIER_REASONING: thinking(each[EARLIER_REASONING])} if EARLIER_REASONING in each else each
        for each in request.messages
    )
    return replace(
        with_sampling(request, options),
        messages=tuple(messages),
        seed=request.seed if own.seed is None or own.seed == -1 else own.seed % 2**64,
        stops=request.stops or tuple(own.stop or ()),
        max_new_tokens=positive_limit(own.num_predict) if has_own_limit else request.max_new_tokens,
        context_tokens=request.context_tokens or positive_limit(own.num_ctx),
        template_arguments=thinking(request.template_arguments),
    )


def session_sampling(
    request: GenerationInput, model: TextSide, prompt_ids: Sequence[int], chosen: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the request's sampling, completed with the values that the model's authors recommend.

    `request` must have passed through `with_defaults`. `chosen` holds the parameters set by the request or the
    Modelfile. A chosen parameter overrides the recommendation even if its value is neutral and was therefore dropped
    from `request.sampling`.
    """
    is_off = any(request.template_arguments.get(name) is False for name in _THINK_SWITCHES)
    thinks = not (is_off or model.closes_reasoning(prompt_ids))  # some templates have thinking off by default
    recommended = recommended_sampling(
        request.model_id, model.usual_sampling, thinks=thinks, has_tools=bool(request.tools)
    )
    # Skip the recommended penalties for greedy decoding, benchmarks and fill-in-the-middle, whose output they would
    # distort.
    is_exact = request.sampling.get("temperature") == 0 or request.exact_prompt is not None or request.suffix
    unwanted = {*chosen, *(_PENALTIES if is_exact else ())} - {*DEFAULT_SAMPLING}
    sampling = {name: value for name, value in recommended.items() if name not in unwanted}
    if sampling.keys() & _PENALTIES and type(window := effective("repeat_last_n", chosen.get("repeat_last_n"))) is int:
        sampling["penalty_last_n"] = window
    biases = model.sampling_with(request.sampling).get("logit_bias", ())
    return {**sampling, **request.sampling, "logit_bias": biases}


def _with_conversation(request: GenerationInput, settings: ModelSettings) -> GenerationInput:
    """Add the model's system prompt and example messages to the conversation.

    As in Ollama, a leading system message in the request replaces the model's system prompt. Claude Code's billing line
    does not count as a system prompt, so it is removed first.
    """
    if not request.messages or request.is_raw:
        return request
    sent = tuple(without_billing_lines(request.messages)) or ({"role": "system", "content": ""},)
    if sent == request.messages and not (settings.system or settings.messages):
        return request
    start = next((index for index, each in enumerate(sent) if each["role"] not in {"system", "developer"}), len(sent))
    system = [("system", settings.system)] if settings.system and not start else []
    added = [{"role": role, "content": content} for role, content in (*system, *settings.messages)]
    messages = (*sent[:start], *added, *sent[start:])
    plain = None if request.plain_prompt is None else plain_text(without_images(messages, ""))
    return replace(request, messages=messages, plain_prompt=plain)


def _with_thinking(arguments: Mapping[str, Any], think: Any, is_given: bool) -> Mapping[str, Any]:
    own = think_arguments(think)
    switches = {name: own.pop(name) for name in _THINK_SWITCHES if name in own}
    if is_given and (asked := [arguments[name] for name in _THINK_SWITCHES if name in arguments]):
        return {**own, **arguments} if all(asked) else arguments
    return {**own, **arguments, **switches}


async def configured_text(
    library: TextLibrary, directory: Path, own: ModelSettings, template: str = ""
) -> tuple[TextSide, ModelSettings]:
    """Return a model's tokenizer and chat template, and its `own` settings merged over the stored ones.

    A request's `template` replaces the model's template.
    """
    model = await library.get(directory)

    def configured() -> tuple[TextSide, ModelSettings]:
        recipe = (template, "") if template else own.recipe
        return model.with_recipe(recipe) if recipe else model, own.over(stored_settings(directory))

    return await trio.to_thread.run_sync(configured, abandon_on_cancel=True)


def stored_settings(directory: Path) -> ModelSettings:
    """Read the Modelfile settings that were stored when a model was imported from Ollama.

    Invalid values are dropped. Blocks on disk I/O.
    """
    try:
        settings = msgspec.convert(read_object(directory / "generation_config.json").get(STORED_KEY, {}), ModelSettings)
    except msgspec.ValidationError:
        return ModelSettings()
    valid: dict[str, Any] = {}
    for name, value in settings.parameters.items():
        with suppress(BadInput):
            valid |= checked_parameters({name: value})
    return replace(settings, parameters=valid)


def checked_parameters(given: Mapping[str, Any]) -> dict[str, Any]:
    """Validate a model's parameters, and return them under their canonical names.

    Raises:
        BadParameter: a parameter is unknown, or would make every request fail.
    """
    parameters = {_NAMES.get(name, name): value for name, value in without_nulls(given).items()}
    refuse_misspelt(parameters, PARAMETERS)
    if unknown := next((name[:64] for name in parameters if name not in PARAMETERS), None):
        raise UnsupportedParameter(unknown, f"unknown parameter '{unknown}'", expected=", ".join(PARAMETERS))
    think_arguments(parameters.get("think"))
    options = validated(Options, parameters)
    _ = options.sampling  # checks the keys of `logit_bias`
    return parameters | options.model_dump(exclude_unset=True)


def check_modelfile(modelfile: Modelfile) -> None:
    """Raise BadInput, citing the Modelfile's line, if a parameter is invalid."""
    for name, value in modelfile.settings.options.items():
        try:
            checked_parameters({name: value})
        except BadParameter as error:
            raise BadInput(f"{modelfile.places[name]}: {error.what}", expected=error.expected) from None
