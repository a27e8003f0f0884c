"""Evaluates the self-test's measurements. Pure.

Splitting, batching and chunking change the order of additions, and so the last bits of logits. Where two tokens are
nearly tied, two correct runs may therefore choose differently, and all later tokens differ. Each token is therefore
checked separately, against mlx-lm's logits for the same preceding tokens. A token's *margin* is how much those logits
would have to change for mlx-lm to choose it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from meshinfer.base.errors import PeerLost
from meshinfer.base.units import format_bytes
from meshinfer.cli.bench.figures import Summary
from meshinfer.cli.doctor.finding import Finding

TIE_IN_16_BITS = 1.0
"""The largest logit margin that counts as a near tie with 16-bit activations.

Over 300 tokens on a CPU, correct runs had margins of up to 0.11 with results rounded to bfloat16, and 0.5 with MLX's
own bfloat16 operations. Faulty runs, which lacked one of 16 layers or a few tokens of the KV cache, had 3 to 11.
"""
TIE_IN_FLOAT32 = 0.5
"""The largest logit margin that counts as a near tie on a CPU.

It allows for the CPU kernels, which round the inputs of a runner's products to 8 bits, and those of mlx-lm's to 16. Over
800 tokens, that gave margins of up to 0.16.
"""
MEMORY_EXCESS = 0.1
"""Fraction by which peak memory may exceed the planned amount. A node keeps this fraction in reserve."""
MEMORY_EXCESS_ON_GPU = 0.5
"""Fraction by which peak memory on a GPU may exceed the plan before a notice becomes a failure.

The tolerance is large because a runner's overhead is only an estimate.
"""
SLOW_SHARE = 0.75
"""The self-test warns if meshinfer is slower than this fraction of mlx-lm's speed."""
PREDICTION_FACTOR = 2.0
"""A speed prediction that is off by more than this factor causes a warning."""


@dataclass(frozen=True, slots=True)
class Request:
    """One generation request of the self-test."""

    name: str
    prompt: tuple[int, ...]
    count: int
    seed: int | None = None
    """The sampling seed, or None for greedy decoding."""


@dataclass(frozen=True, slots=True)
class SampledTokens:
    """A self-test request and the tokens that were generated for it."""

    request: Request
    tokens: tuple[int, ...]


def check_undisturbed(placement: Mapping[str, Any], *seen: Sequence[Mapping[str, Any]]) -> None:
    """Raise PeerLost if the model was placed again, judging by the snapshots of the instance list in `seen`.

    The mesh repairs a crashed runner silently. Without this check, a test of a split model could pass on one node.
    """
    epochs = {(each["epoch"], each["placement"]["placement_id"]) for instances in seen for each in instances}
    if not all(seen) or [placement_id for _, placement_id in epochs] != [placement["placement_id"]]:
        raise PeerLost("a runner or an agent was lost, and the model was placed again")


def judge_tokens(
    about: str,
    completions: Sequence[SampledTokens],
    unsplit: Sequence[SampledTokens],
    margins: Mapping[SampledTokens, Sequence[float]],
    tie: float,
) -> Finding:
    """Check the generated tokens against mlx-lm's logits and against the single-node run.

    `margins` and `unsplit` are empty if those references are unavailable. A margin above `tie` is an error.
    """
    for each in completions:
        if len(each.tokens) != each.request.count:
            text = f"the {each.request.name} response has {len(each.tokens)} tokens instead of {each.request.count}"
            return Finding(about, text, state="bad")
    for each in completions if margins else ():
        # `not margin <= tie` also catches NaN.
        if wrong := [index for index, margin in enumerate(margins[each]) if not margin <= tie]:
            text = (
                f"{len(wrong)} of {len(each.tokens)} tokens of the {each.request.name} response are wrong, first token "
                f"{wrong[0] + 1}: its margin in mlx-lm's logits is {margins[each][wrong[0]]:.2g}, a near tie has up to {tie:.2g}"
            )
            return Finding(about, text, state="bad")
    differing = [each.request.name for each in completions if unsplit and each not in unsplit]
    count = f"{sum(len(each.tokens) for each in completions)} tokens"
    if not margins:
        if unsplit and not differing:
            return Finding(about, f"{count}: the same as unsplit")
        state = "differ from the unsplit ones, and " if differing else ""
        return Finding(about, f"{count} {state}cannot be judged without mlx-lm's logits", state="notice")
    ties = [margin for each in completions for margin in margins[each] if margin > 0]
    text = "all are mlx-lm's choice"
    if ties:
        text = f"mlx-lm's choice, except at {len(ties)} near tie{'s' * (len(ties) > 1)} (margin up to {max(ties):.2g} of {tie:.2g})"
    if differing:
        text += f"; {len(differing)} of {len(completions)} responses leave the unsplit ones at a near tie"
    elif unsplit:
        text += "; the same as unsplit"
    return Finding(about, f"{count}: {text}")


@dataclass(frozen=True, slots=True)
class RunnerMemory:
    """The planned ("promised") and peak memory of one runner, in bytes."""

    name: str
    promised: int
    promised_arrays: int
    """The part of the planned memory that is for weights, KV cache and activations."""
    peak_arrays: int
    """Peak size of the arrays, as counted by MLX. On a GPU this is device memory."""
    peak_process: int
    """Peak main memory of the process, as counted by the kernel. On a Mac it includes the GPU's arrays."""


def judge_memory(runner: RunnerMemory, device: Literal["cpu", "metal", "cuda"]) -> Finding:
    """Compare a runner's peak memory with the amount that was planned for it."""
    arrays = f"arrays {format_bytes(runner.peak_arrays)} of {format_bytes(runner.promised_arrays)} promised"
    process, promised = format_bytes(runner.peak_process), format_bytes(runner.promised)
    if device == "cpu":
        text = f"{runner.name}: {arrays}, process {process} of {promised}"
    else:
        text = f"{runner.name}: GPU {arrays} ({promised} with the runner), process {process}"
    if not runner.peak_arrays:
        return Finding("memory", f"{runner.name}: the runner reports no peak", state="bad")
    peak = max(runner.peak_arrays, runner.peak_process)
    # With CUDA the plan covers VRAM, but the process's peak counts RAM. Estimate peak VRAM as the arrays plus the whole
    # planned overhead, which the CUDA context is assumed to use.
    if device == "cuda":
        peak = runner.peak_arrays + runner.promised - runner.promised_arrays
    if peak > runner.promised * (1 + MEMORY_EXCESS):
        excess = peak / runner.promised - 1
        state = "notice" if device != "cpu" and excess <= MEMORY_EXCESS_ON_GPU else "bad"
        return Finding("memory", f"{text}; {excess:.0%} above the promise", state=state)
    if device != "cpu" and runner.peak_arrays > runner.promised_arrays * (1 + MEMORY_EXCESS):
        return Finding("memory", f"{text}; the arrays exceed their share", state="notice")
    if peak > runner.promised:
        text += f"; the excess is within the node's reserve of {MEMORY_EXCESS:.0%}"
    return Finding("memory", text)


def judge_speed(about: str, own: Summary, mlx_lm: Summary | None, predicted: float | None) -> Finding:
    """Compare meshinfer's tokens per second with mlx-lm's and with the prediction. The worst result is a notice."""
    text, warnings = f"{_rate(own)} tokens/s", list[str]()
    if mlx_lm is not None:
        text += f", {own.median / mlx_lm.median:.0%} of mlx-lm's {_rate(mlx_lm)}"
        if own.median < SLOW_SHARE * mlx_lm.median:
            warnings.append("slower than mlx-lm")
    if predicted:
        text += f"; predicted {predicted:.0f}"
        if not 1 / PREDICTION_FACTOR <= own.median / predicted <= PREDICTION_FACTOR:
            warnings.append("far from the prediction")
    else:
        warnings.append("no prediction from measured speeds")
    return Finding(about, f"{text}: {', '.join(warnings)}", state="notice") if warnings else Finding(about, text)


def judge_buffer_limits(lifted: Summary, default: Summary, *, same_tokens: bool) -> Finding:
    """Compare decode with our limits of Metal's command buffers and with MLX's. The worst result is a notice."""
    text = f"a mixture of experts decodes {_rate(lifted)} tokens/s, and {_rate(default)} with MLX's own limits"
    if same_tokens and default.lowest <= lifted.highest:
        return Finding("buffers", text)
    cause = "those are faster here" if same_tokens else "the tokens differ"
    remedy = "set MLX_MAX_OPS_PER_BUFFER=50 and MLX_MAX_MB_PER_BUFFER=50 for the agent"
    return Finding("buffers", f"{text}: {cause}; {remedy}", state="notice")


def _rate(summary: Summary) -> str:
    digits = 1 if summary.median < 100 else 0
    return f"{summary.median:.{digits}f} ({summary.lowest:.{digits}f} to {summary.highest:.{digits}f})"
