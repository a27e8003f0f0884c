"""The tables of model types in docs/reference/models.md hold for the configs of the most used models, not only for tiny ones."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from meshinfer.base.errors import MissingExtra
from meshinfer.engine.mlx.loading.loader import _load
from meshinfer.engine.mlx.loading.structure import Structure
from meshinfer.models.formats import extras
from meshinfer.models.formats.runnable import check_config
from tests.engine.mlx.real_configs import REAL_CONFIGS

PAGE = (Path(__file__).parents[4] / "docs" / "reference" / "models.md").read_text(encoding="utf-8")
OF_MLX_LM = {
    name: (loads == "yes", splits == "yes", batches == "yes")
    for loads, splits, batches, names in re.findall(r"\| (yes|no) \| (yes|no) \| (yes|no) \| (.+) \|", PAGE)
    for name in names.split(", ")
}
OF_EXTRA = {
    name: cuts
    for names, cuts in re.findall(r"\| (`.+`) \| (before .+) \|", PAGE.partition("### The extra `vlm`")[2])
    for name in re.findall(r"`(\w+)`", names)
}


def test_the_page_lists_every_type_of_the_extra():
    assert OF_EXTRA.keys() == extras.VLM_FAMILIES.keys()


@pytest.mark.parametrize("name", REAL_CONFIGS)
def test_without_the_extra_just_its_models_are_refused(name: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(extras, "installed_extras", tuple)
    config = REAL_CONFIGS[name].config
    if config["model_type"] in OF_EXTRA:
        with pytest.raises(MissingExtra, match="extras install vlm"):
            check_config(config, name)
    else:
        check_config(config, name)
        assert OF_MLX_LM[config["model_type"]][0]


def test_deepseek_v41_without_ngram_tables_needs_no_extra():
    assert not extras.needed_extra({"model_type": "deepseek_v41", "text_config": {"engram_layer_ids": []}})


@pytest.mark.slow
@pytest.mark.parametrize("name", REAL_CONFIGS)
def test_the_model_at_its_full_size_splits_and_batches_as_listed(name: str, tmp_path: Path):
    config = REAL_CONFIGS[name].config
    if extras.needed_extra(config):
        pytest.importorskip("mlx_vlm")
    (tmp_path / "config.json").write_text(json.dumps(config))
    structure = Structure.probe(_load(tmp_path, tmp_path, strict=False)[0])
    if cuts := OF_EXTRA.get(config["model_type"]):
        ranges = [range(int(first), int(last or first) + 1) for first, last in re.findall(r"(\d+)(?:–(\d+))?", cuts)]
        listed = [cut for each in ranges for cut in each] or range(1, structure.layer_count)
        assert (structure.cut_points, structure.batches) == (tuple(listed), False)
    else:
        assert (True, bool(structure.cut_points), structure.batches) == OF_MLX_LM[config["model_type"]]
