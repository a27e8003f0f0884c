"""Chooses and pulls the model of a trial, after saying what the trial will download and disturb."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from meshinfer.base.errors import MeshinferError, UnknownModel
from meshinfer.base.units import format_bytes, format_list
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents.agent_lookup import weights_of
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.confirmation import ask
from meshinfer.cli.conversation.autostart import provide_model
from meshinfer.cli.model_files.model_fit import estimated_fit
from meshinfer.cli.output.terminal import err, printable
from meshinfer.cli.report.outcomes import TrialRow
from meshinfer.models.catalogue import ALL_KNOWN, FORMS, SMOLLM2_ID, companions_among
from meshinfer.models.sources.quantisations import typed_name
from meshinfer.system.terminal import is_terminal
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.engines import DEFAULT_ENGINE

if TYPE_CHECKING:
    from meshinfer.api.admin.schemas import NodeAnswer, Nodes

_FOR_GPUS, _FOR_CPUS = "qwen3-4b", "qwen3-0.6b"
"""Dense models whose GGUF files both engines can run and split."""


def candidates(nodes: Nodes, stored: Mapping[str, int]) -> dict[str, int]:
    """The models to try in turn, with their sizes. Each fits every laptop alone, except perhaps the last and smallest.

    `stored` has the sizes of the mesh's language models, of which one serves without the internet.
    """

    def fits(size_bytes: int) -> bool:
        return all(estimated_fit(size_bytes, {"": ("", _room_bytes(node))})[0] for node in nodes.values())

    takes_gguf = any(each != DEFAULT_ENGINE for node in nodes.values() for each in node.get("engines", ()))
    aliases = (_FOR_GPUS, _FOR_CPUS) if all(map(_has_gpu, nodes.values())) else (_FOR_CPUS,)
    forms = [FORMS[alias][takes_gguf] for alias in aliases]
    at_hand = [each for each in stored if stored[each] <= 2 * FORMS[_FOR_GPUS][0].size_bytes and fits(stored[each])]
    found: dict[str, int] = dict([(each.model_id, each.size_bytes) for each in forms if fits(each.size_bytes)][:1])
    if at_hand:
        return found | {(largest := max(at_hand, key=stored.__getitem__)): stored[largest]}
    return found | {each.model_id: each.size_bytes for each in ALL_KNOWN if each.model_id == SMOLLM2_ID}


def _room_bytes(node: NodeAnswer) -> int:
    return max([node["memory_bytes"], *(each["memory_bytes"] for each in node.get("devices", ()))])


def _has_gpu(node: NodeAnswer) -> bool:
    return not node["accelerator"].startswith(CPU_DEVICE) or any(
        each["id"] != CPU_DEVICE for each in node.get("devices", ())
    )


def trial_model(agent: Agent, nodes: Nodes, name: str, home: Path | None) -> tuple[str, TrialRow]:
    """Announce the trial, and pull its model. Returns the model's id, which is empty if no pull works, and a row.

    Raises UnknownModel if no model is called `name`.
    """
    held = get(agent.url, agent.api_key, "/models")["models"]
    stored = {each["model_id"]: each["file_bytes"] for each in held if "completion" in each["capabilities"]}
    stored = {each: stored[each] for each in stored.keys() - companions_among(stored)}
    models = {name: 0} if name else candidates(nodes, stored)

    def described(model: str) -> str:
        if model in stored:
            return f"{typed_name(model)}, which the mesh has"
        size = f"a download of {format_bytes(models[model])}" if models[model] else "pulled if necessary"
        return f"{typed_name(model)}, {size}"

    laptops = format_list(node["name"] for node in nodes.values())
    lines = (
        f"The trial uses {'; or if that fails, '.join(map(described, models))}. A copy stays on {laptops}.",
        "It keeps them busy, for about ten minutes if they have GPUs, and kills this model's process on one.",
        "It may unload idle models for memory. At the end, and after Ctrl-C, it loads them again.",
    )
    err.print(printable("\n".join(lines)), markup=False, soft_wrap=True)
    if is_terminal(sys.stdin):
        ask("Start it?")
    failures: list[str] = []
    for model in models:
        try:
            model_id = weights_of(agent.url, agent.api_key, provide_model(model, agent.url, agent.api_key, home))
        except MeshinferError as error:
            if name and isinstance(error, UnknownModel):
                raise
            failures.append(f"{typed_name(model)} cannot be pulled: {error.what}")
        else:
            return model_id, TrialRow("model", "passed", "; ".join((typed_name(model_id), *failures)))
    return "", TrialRow("model", "failed", "; ".join(failures))
