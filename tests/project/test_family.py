"""The check of a family names existing tests, and fails if one has no case for the family."""

# Needs llama.cpp.

from __future__ import annotations

import itertools

import pytest

from scripts import family


def test_every_feature_names_existing_tests():
    for test in itertools.chain(*family.FEATURES.values(), family.ON_DEFAULT_ALONE):
        file, name = test.partition("[")[0].split("::")
        assert f"def {name}(" in (family.ROOT / "tests" / file).read_text(encoding="utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["", "gguf", "template"])
def test_a_family_passes_only_with_all_its_cases(missing: str, monkeypatch: pytest.MonkeyPatch):
    changes = {missing: "untested"} if missing else {}
    monkeypatch.setitem(family.FAMILIES, "next", family.FAMILIES["qwen4"]._replace(**changes))
    assert bool(family.main("next", "--collect-only")) == bool(missing)
