"""Checks every feature for one family of models on both engines: `./scripts/test --family NAME [pytest's options]`.

It runs the family's cases of existing tests, also slow ones. A missing or skipped case fails.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from tests.tools.real_templates import MISTRAL_5, template_names

ROOT = Path(__file__).resolve().parents[1]


class ModelFamily(NamedTuple):
    mlx: str
    """The `model_type` of its config."""
    gguf: str
    """Its architecture in llama.cpp. Empty if the pinned llama.cpp lacks it."""
    template: str
    """The chat template of `tests.tools.real_templates` that has its format of tool calls."""


FAMILIES = {
    "mistral5": ModelFamily("mistral5", "", MISTRAL_5),
    "qwen4": ModelFamily("qwen4_moe", "qwen4exp", "Qwen3.5-4B"),
}

FEATURES = {
    "logits": (
        "engine/test_transformers_logits.py::test_every_cut_gives_the_logits_of_transformers[mlx-{mlx}]",
        "engine/test_transformers_logits.py::test_every_cut_gives_the_logits_of_transformers[llama-{mlx}]",
    ),
    "prefix cache": (
        "engine/mlx/caches/test_snapshots.py::test_caches_of_mlx_vlm_are_restored[{mlx}]",
        "engine/llama/test_stage.py::test_every_kind_of_cache_serves_conversations[{gguf}]",
    ),
    "replicas": (
        "engine/mlx/caches/test_kv_export.py::test_the_models_of_mlx_vlm_continue_alike[{mlx}]",
        "engine/llama/test_blocks.py::test_every_architecture_is_restored_under_other_cuts[{gguf}]",
    ),
    "shared prefill": (
        "engine/test_layer_prefill.py::test_parts_of_an_mlx_stage_equal_the_whole[vlm {mlx}]",
        "engine/test_layer_prefill.py::test_parts_of_a_llama_stage_equal_the_whole[{gguf}]",
    ),
    "failover to disk": (
        "engine/mlx/experts/test_expert_cache.py::test_the_fewest_slots_give_the_resident_logits[mlx-vlm {mlx}]",
        "engine/test_transformers_logits.py::test_a_shared_prefill_continues_with_experts_on_disk[{mlx}]",
    ),
    "tool calls": (
        "text/templates/test_real_templates.py::test_turns_are_parsed_back",
        "text/templates/test_real_templates.py::test_grammars_allow_turns",
    ),
    "images": (
        "engine/mlx/steps/test_step_images.py::test_split_and_unsplit_give_the_logits_of_mlx_vlm[{mlx}]",
        "engine/llama/test_images.py::test_stages_give_the_logits_of_mtmd_split_or_not[{gguf}]",
        "engine/llama/test_images.py::test_other_architectures_take_features_at_every_cut[{gguf}]",
    ),
    "CPU kernels": ("engine/mlx/makers/test_checkpoints.py::test_real_widths_have_no_fallback[{mlx}]",),
    "real agents": (
        "e2e/engines/test_vlm_model.py::test_a_split_model_answers_as_one_node_does[{mlx}]",
        "e2e/engines/test_vlm_model.py::test_a_converted_model_answers_as_one_node_does[{mlx}]",
    ),
}
"""The tests of each feature, below `tests/`. The tests of tool calls loop over all templates."""

ON_DEFAULT_ALONE = (
    "engine/mlx/vlm/test_every_type.py::test_logits_are_those_of_mlx_vlm[{mlx}]",
    "engine/mlx/vlm/test_every_type.py::test_a_mac_gets_the_same_logits_and_cuts[{mlx}]",
    "engine/mlx/vlm/test_every_type.py::test_a_split_conversion_serves_several_sessions[{mlx}]",
)
"""For a family that llama.cpp lacks, these replace the tests with `_NEED_LLAMA` in their names."""
_NEED_LLAMA = ("{gguf}", "test_transformers_logits", "converted_model")
"""The references of transformers are recorded together with llama.cpp's conversion."""


def main(name: str = "", *options: str) -> int | str:
    """Returns pytest's exit status, or an error."""
    if (family := FAMILIES.get(name)) is None:
        return f"The family {name!r} is unknown. Choose {', '.join(FAMILIES)}, or add it to scripts/family.py."
    if family.template not in template_names():
        return f"Tool calls have no test, because llama.cpp has no template {family.template}. Name one with the same format."
    tests = [test for each in FEATURES.values() for test in each]
    if not family.gguf:
        tests = [*ON_DEFAULT_ALONE, *(test for test in tests if not any(part in test for part in _NEED_LLAMA))]
    cases = [f"tests/{test.format(**family._asdict())}" for test in tests]
    return subprocess.call(
        [sys.executable, "-m", "pytest", "-vv", "-m", "", "--strict-skips", *cases, *options], cwd=ROOT
    )


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
