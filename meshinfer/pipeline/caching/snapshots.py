"""Chooses the positions at which a session's KV cache gets snapshots. Pure.

A recurrent state or a sliding window cannot be truncated. So the prefix cache serves another prompt only up to a
*snapshot*: a copy of these parts at an earlier position. Snapshots are large, so they are taken only where prompts are
likely to branch:

    system prompt │ user │ assistant │ … │ user │ assistant, tool, … │ assistant:
                  2      5               5      3           5        1

1. The end of the prompt: for "regenerate", and for the next turn if the response is rendered differently there.
2. The end of the system prompt and tools: for a new chat.
3. The first assistant turn after the last question: templates drop the reasoning from there on when the next question comes.
4. Where this prompt diverges from the cached prompts: the end of the previous response, or of the constant part of a raw prompt.
5. At growing distances from the end, before an assistant turn if there is one: for an edited message.

A snapshot splits a prefill chunk. Where chunks are large, that costs about a tenth of a second. So there, a new one of
the kinds 4 and 5 is usually taken only if it saves `WORTH_SECONDS` of prefill beyond an earlier snapshot.

The first stage sends the positions with the session's start and ends prefill chunks there. So all stages take snapshots
at the same positions.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from meshinfer.wire.records import PromptOutline

LEAST_SHARED_TOKENS = 32
"""Minimum length of a sequence worth caching, and of a cache hit worth using.

Using a hit costs one extra pass through the pipeline. Shorter hits are usually just the identical first tokens of a
chat template.
"""

MOST_SNAPSHOTS = 8
"""Maximum number of snapshots per session. Each costs a copy of the states, and may split a prefill chunk."""
MAIN_SNAPSHOTS = 3
"""Number of each session's most valuable state snapshots that are evicted only after older conversations' caches."""
LASTING_SNAPSHOTS = 2
"""Number of a session's most valuable snapshots that are written to disk even if the session was brief.

These are normally at the end of the prompt, for the next turn, and at the end of the system prompt, for new chats.
"""

WORTH_SECONDS = 1.0
"""The prefill time that an optional snapshot must save. Raising it lengthens the wait after an edited message."""

_TAIL_TOKENS = 16
"""If an assistant turn starts this close to the prompt's end, the end-of-prompt snapshot is taken there.

Only template tokens, such as `<think>` tags, can follow within so short a distance.
"""
_GRID_TOKENS = 512
"""Where no chat turn starts nearby, snapshots are taken at multiples of this many tokens, where chunks end anyway.

Snapshots for edited prompts lie at growing distances from the prompt's end. The first lies within this distance.
"""
_GROWTH = 4
"""Ratio between successive snapshots' distances from the prompt's end.

Editing the end of a prompt then recomputes at most about this many times the changed length.
"""


def choose_snapshots(
    prompt_tokens: int,
    outline: PromptOutline,
    held: Collection[int] = (),
    cached: int = 0,
    shared: int = 0,
    spacing: int = 0,
) -> tuple[int, ...]:
    """The positions of a session's snapshots, the most valuable first.

    Args:
        prompt_tokens: length of its prompt.
        outline: the turns of its prompt.
        held: snapshots that it inherits from the prefix cache.
        cached: length of its cache hit. New snapshots can only be taken from this position on.
        shared: the longest prefix that it shares with a cached sequence.
        spacing: the fewest tokens that an optional snapshot must save.
    """
    last = prompt_tokens - 1
    end = max((turn for turn in outline.turns if last - _TAIL_TOKENS <= turn <= last), default=last)

    def spaced(position: int, others: Collection[int]) -> int:
        """`position`, or an earlier snapshot that nearly replaces it."""
        earlier = max((each for each in (*held, *others) if each <= position), default=0)
        return earlier if position - earlier < spacing else position

    # A prompt that really diverges is likely to do so again, so that snapshot is never optional.
    branch = shared if cached + LEAST_SHARED_TOKENS <= shared < end else spaced(cached, ())
    likely = (end, outline.system_end, outline.question_end, branch)
    chosen = [position for position in dict.fromkeys(likely) if LEAST_SHARED_TOKENS <= position <= last]
    turns = [*held, *(turn for turn in outline.turns if turn > cached)]
    grid = range(cached - cached % _GRID_TOKENS + _GRID_TOKENS, end, _GRID_TOKENS)
    near, far = LEAST_SHARED_TOKENS, _GRID_TOKENS
    while near < end:
        # Take the earliest candidate in each band of distances from the prompt's end. As the conversation grows, that
        # snapshot falls into the next band and can be reused.
        within = range(max(LEAST_SHARED_TOKENS, end - far + 1), end - near + 1)
        found = spaced(_earliest(turns, within) or _earliest(grid, within), chosen)
        if found and found not in chosen:
            chosen.append(found)
        near, far = far, far * _GROWTH
    return tuple(chosen[:MOST_SNAPSHOTS])


def tokens_to_snapshot(snapshots: Collection[int], position: int, most: int) -> int:
    """Limit a step of `most` tokens from `position`, so that it ends no later than the next snapshot position."""
    return min([most, *(each - position for each in snapshots if each > position)])


def _earliest(positions: Sequence[int], within: range) -> int:
    return min((position for position in positions if position in within), default=0)
