"""The choice among the GGUF files of a repository, and the ids of the chosen models."""

from __future__ import annotations

import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.models.catalogue import parse_model_name
from meshinfer.models.sources.quantisations import chosen_files, split_tag

LARGE = [f"UD-IQ1_M/a-UD-IQ1_M-0000{part}-of-00002.gguf" for part in (1, 2)]
FILES = (
    *reversed(LARGE), "a-Q4_K_M.gguf", "a-MTP-Q4_K_M.gguf", "a-UD-Q4_K_M.gguf", "a-UD-Q4_K_XL.gguf", "a.q8_0.gguf",
    "a-TQ1_0.gguf", "a-MXFP4_MOE.gguf", "a-NVFP4.gguf", "BF16/a.gguf", "a-imatrix-IQ3_XXS.gguf", "a-Compact.gguf",
    "mmproj-F16.gguf", "imatrix_a.gguf", "MTP/a-MTP-Q5_0.gguf", "mtp-a-Q8_0.gguf", "README.md",
)  # fmt: skip


@pytest.mark.parametrize(
    ("name", "taken"),
    [
        ("o/a", ["a-Q4_K_M.gguf"]),
        ("o/a:ud-q4_k_m", ["a-UD-Q4_K_M.gguf"]),
        ("o/a:Q4_K_XL", ["a-UD-Q4_K_XL.gguf"]),
        ("hf.co/o/a:iq1_m", LARGE),
        ("o/a:Q8_0:latest", ["a.q8_0.gguf"]),
        ("o/a:TQ1_0", ["a-TQ1_0.gguf"]),
        ("o/a:mxfp4", ["a-MXFP4_MOE.gguf"]),
        ("o/a:nvfp4", ["a-NVFP4.gguf"]),
        ("o/a:BF16", ["BF16/a.gguf"]),
        ("o/a:IQ3_XXS", ["a-imatrix-IQ3_XXS.gguf"]),
        ("o/a:compact", ["a-Compact.gguf"]),
        ("o/a:a-MTP-Q4_K_M.gguf", ["a-MTP-Q4_K_M.gguf"]),
        ("https://huggingface.co/o/a/tree/main/UD-IQ1_M", LARGE),
        (f"https://huggingface.co/o/a/resolve/main/{LARGE[1]}?download=true", LARGE),
        ("https://huggingface.co/o/a/blob/main/a-MTP-Q4_K_M.gguf", ["a-MTP-Q4_K_M.gguf"]),
    ],
)
def test_a_name_selects_its_files_by_way_of_its_id(name: str, taken: list[str]) -> None:
    repository, tag = split_tag(parse_model_name(name))
    assert (repository, chosen_files(FILES, tag, repository)) == ("o/a", taken)


@pytest.mark.parametrize(
    ("names", "taken"),
    [
        (("a-Q4_0_4_4.gguf", "a.F16.gguf"), "a.F16.gguf"),
        (("a-Q8_0.gguf", "a-Q6_K.gguf", "a-Q3_K_M.gguf", "a-F16.gguf"), "a-Q6_K.gguf"),
        (("a-UD-Q4_K_XL.gguf", "a-BF16.gguf"), "a-UD-Q4_K_XL.gguf"),
        (("a-IQ2_XS.gguf", "a-IQ3_M.gguf"), "a-IQ3_M.gguf"),
        (("a.gguf", "imatrix.gguf"), "a.gguf"),
    ],
)
def test_without_a_tag_the_closest_to_4_bits_is_taken(names: tuple[str, ...], taken: str) -> None:
    assert chosen_files(names, "", "o/a") == [taken]


@pytest.mark.parametrize("tag", ["F16", "Q5_0", "banana"])
def test_a_wrong_tag_lists_those_that_exist(tag: str) -> None:
    listed = "a-Compact, TQ1_0, UD-IQ1_M, IQ3_XXS, MXFP4_MOE, NVFP4, Q4_K_M, UD-Q4_K_M, UD-Q4_K_XL, Q8_0, BF16"
    with pytest.raises(BadInput, match=f"o/a has no {tag}, only {listed}. Name one of these, as in o/a:Q4_K_M"):
        chosen_files(FILES, tag, "o/a")


def test_a_missing_part_is_named() -> None:
    with pytest.raises(CorruptModel, match=r"00002-of-00002\.gguf is missing in o/a"):
        chosen_files(LARGE[:1], "", "o/a")


def test_ids_with_and_without_the_default_tag_stand_for_each_other() -> None:
    assert parse_model_name("o/a:q4_k_m") == "o/a__Q4_K_M"
    assert parse_model_name("o/a:q4_k_m", ["o/a"]) == "o/a", "as earlier releases stored it"
    assert parse_model_name("o/a", ["o/a__Q4_K_M", "o/a__Q8_0"]) == "o/a__Q4_K_M"
    assert parse_model_name("o/gpt-oss:mxfp4", ["o/gpt-oss"]) == "o/gpt-oss"
    for tag in ("Q8_0", "MXFP4", "UD-Q4_K_M", "compact"):
        assert split_tag(parse_model_name(f"o/a:{tag}", ["o/a"])) == ("o/a", tag)
    assert parse_model_name("o/a", ["o/a__Q8_0"]) == "o/a"
    assert split_tag("o/a__v2") == ("o/a__v2", "")
