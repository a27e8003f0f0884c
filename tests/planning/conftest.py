import pytest


@pytest.fixture(autouse=True)
def _pure_optimum(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Properties are those of the search. Room for snapshots may cost up to 15 % of its optimum (test_snapshots.py)."""
    if request.node.get_closest_marker("hypothesis"):
        monkeypatch.setattr("meshinfer.planning.capacity.fallbacks.USUAL_SNAPSHOTS", 0)
