"""J, the time that the planner minimises, split into one term per stage and per hop.

    J = Σ stages (P + n·D) + Σ hops (C_chunk + n·C_step) + n·C_return + k·max(P, transfer)

    P  time of a stage for one prefill chunk        C  time of a hop with a chunk or with a decode step
    D  time of a stage for one decode step          n  output tokens
    k  prefill chunks after the first: they overlap, so each adds the slowest stage or transfer

With a vision encoder, the first stage adds its time for `vision.IMAGES_PER_REQUEST` images per request.

The three objectives minimise:

- `latency`: J of one typical request alone, with D and C of one session.
- `throughput`: J of one request per session, all at once, with D and C of that batch and k over all prompts. With several
  micro-batches in flight, stages decode at the same time, so their slowest one counts:

      J = Σ stages (P + D) + Σ hops (C_chunk + C_step) + C_return + max(k·max(P, transfer) + n·M·max(D, transfer))

  for M micro-batches, where D and C refer to one micro-batch. The formula holds only if M micro-batches keep the
  slowest stage busy. So the planner searches with several values of M, and ranks the results by `cost.predict`.
- `fit`: the number of nodes, then link time, then the largest share of a node's free memory (`fewest_nodes`,
  `balanced_cuts`). If the operator has fixed each node's layer count, `fit` minimises J as `latency` does.

J is an integer number of picoseconds, so that sums do not depend on their order. A test compares it with
`cost.predict`, which uses floats.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from meshinfer.base.ids import NodeId
from meshinfer.planning.costs.cost import TOKEN_BYTES, ModelWork, chunks_of, hop_seconds
from meshinfer.planning.workload import Workload
from meshinfer.topology.speed import LinkSpeed


def picoseconds(seconds: float) -> int:
    return round(seconds * 1e12)


@dataclass(frozen=True, slots=True)
class ObjectiveTerms:
    """The batch size, token counts and weights with which the search computes a request's time, the objective J."""

    batch: int
    """Sessions in one decode step."""
    steps: int
    """Number of decode steps, one per output token. This is n in the formula of the objective J."""
    context: float
    """Mean context of a decode step."""
    chunk_tokens: int
    chunk_context: float
    further_chunks: int
    """k in the objective: the number of prefill chunks after the first. Each adds the bottleneck time once."""
    further_steps: int = 0
    """Number of decode steps that each add the slowest stage's time: output tokens × micro-batches.

    Set only with several micro-batches in flight, and `steps` is then 1.
    """

    @property
    def bottleneck_weight(self) -> int:
        """How often the time of the slowest stage or transfer counts in the request time (objective J).

        It is 1 if `further_steps` is set, because `at_bottleneck` then applies the weights itself.
        """
        return 1 if self.further_steps else self.further_chunks

    def at_bottleneck(self, chunk: int, step: int) -> int:
        """The objective's term for the slowest stage or link, given its times for a prefill chunk and a decode step."""
        return self.further_chunks * chunk + self.further_steps * step if self.further_steps else chunk

    @classmethod
    def of(cls, workload: Workload, prefill_chunk_tokens: int, micro_batches: int = 1) -> ObjectiveTerms:
        prompt, output = workload.typical
        chunks, tokens = chunks_of(prompt, workload.chunk_tokens or prefill_chunk_tokens)
        sessions = workload.concurrency if workload.objective == "throughput" else 1
        return cls(
            batch=-(-sessions // micro_batches),
            steps=output if micro_batches == 1 else 1,
            context=workload.cached_tokens + prompt + output / 2,
            chunk_tokens=tokens,
            chunk_context=workload.cached_tokens + prompt / 2,
            further_chunks=sessions * chunks - 1,
            further_steps=output * micro_batches if micro_batches > 1 else 0,
        )

    def hop(self, link: LinkSpeed, work: ModelWork) -> int:
        """The cost, in the objective J, of the activations that a stage running `work` sends over `link`."""
        chunk, step = (hop_seconds(link, n * work.hop_bytes_per_token) for n in (self.chunk_tokens, self.batch))
        return picoseconds(chunk) + self.steps * picoseconds(step)

    def back(self, link: LinkSpeed) -> int:
        """The cost, in the objective J, of returning tokens over `link` from the last stage to the first."""
        return self.steps * picoseconds(hop_seconds(link, self.batch * TOKEN_BYTES))

    def transfer(self, link: LinkSpeed, work: ModelWork) -> int:
        """The objective's bottleneck term if transmission over `link` is the slowest part of the pipeline."""
        chunk, step = (
            picoseconds(tokens * work.hop_bytes_per_token / link.bandwidth_bytes_per_second)
            for tokens in (self.chunk_tokens, self.batch)
        )
        return self.at_bottleneck(chunk, step)


def slowest_link_pair[NodeKey: (int, NodeId)](
    sources: Sequence[NodeKey], targets: Sequence[NodeKey], price: Callable[[NodeKey, NodeKey], int]
) -> tuple[NodeKey, NodeKey]:
    """The (source, target) pair of nodes whose link determines the time between two stages.

    Every source has the whole activation, so each target receives it over its cheapest link. The result is the most
    expensive of these links.
    """
    cheapest = [min((price(source, target), source, target) for source in sources) for target in targets]
    _, source, target = max(cheapest)
    return source, target
