"""What the origin keeps of an answer: enough to continue it on any nodes. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from meshinfer.base.errors import PeerLost
from meshinfer.planning.workload import Workload
from meshinfer.serving.instances import Instance
from meshinfer.topology.placement import Placement
from meshinfer.wire.records import Token
from meshinfer.wire.requests import GenerationFailed


@dataclass(slots=True)
class TokenLog:
    """The tokens that an answer has so far; decides about each token that arrives."""

    emitted: list[int] = field(default_factory=list[int])
    model_digest: str = ""
    """Digest of the weights that generated the tokens."""
    reserved: Workload | None = None
    """Context and concurrency of the placement that the answer ran on last."""
    instance: Instance | None = None
    """The instance that the answer ran on last."""

    def continue_on(self, placement: Placement) -> None:
        """Continue on `placement`. Raises GenerationFailed if another version of the model generated the log."""
        model_digest = placement.model_digest
        if self.emitted and self.model_digest != model_digest:
            raise GenerationFailed(
                f"the first {len(self.emitted)} tokens of the answer come from version {self.model_digest[:12]} "
                f"of the model, and only version {model_digest[:12]} is available now",
                do="ask again; `meshinfer models rm` one of the two versions, so that all nodes have the same",
            )
        self.model_digest = model_digest
        self.reserved = Workload(placement.context_tokens, placement.concurrency)

    def accept(self, token: Token) -> bool:
        """Whether `token` is the next one; False if it is in the log already.

        Raises:
            PeerLost: a token before it is missing, so its channel has lost data.
        """
        if token.index < len(self.emitted):
            return False
        if token.index > len(self.emitted):
            raise PeerLost(f"token {len(self.emitted)} of the answer is missing: token {token.index} came next")
        self.emitted.append(token.token_id)
        return True
