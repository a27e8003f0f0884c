from collections.abc import Container, Iterable

FULL_EXAMPLES = 100


def slow_except(values: Iterable[object], default: Container[object]) -> list[object]:
    """Parameters of a test, of which only those in `default` run without `-m slow`."""
    import pytest  # not at the top, because agents and benchmarks import `tests.tools`

    return [value if value in default else pytest.param(value, marks=pytest.mark.slow) for value in values]


def examples(full: int) -> int:
    """The number of examples for a property that gets `full` ones with `--hypothesis-profile full`."""
    from hypothesis import settings

    return max(2, round(full * settings().max_examples / FULL_EXAMPLES))
