"""Only a node that runs is reported as unreached."""

from meshinfer.base.ids import NodeId
from meshinfer.mesh.unreached import HEARD_SECONDS, WARN_AFTER_SECONDS, UnreachedNodes
from meshinfer.system.network.local_network import no_path

BEN = NodeId("ben")


def test_an_announced_node_is_reported_until_it_falls_silent() -> None:
    nodes = UnreachedNodes()
    nodes.announced(BEN, "ben", "", "first", 0)
    assert [bool(nodes.oldest(now)) for now in (1, WARN_AFTER_SECONDS, HEARD_SECONDS)] == [False, True, False]


def test_the_cached_record_of_a_lost_node_is_no_sign_of_life() -> None:
    nodes = UnreachedNodes()
    nodes.announced(BEN, "ben", "", "first", 0)
    nodes.forget({BEN})
    nodes.announced(BEN, "ben", "", "first", 10)
    assert nodes.oldest(100) is None
    nodes.announced(BEN, "ben", "", "second", 100)
    assert nodes.oldest(200)


def test_a_record_that_arrives_after_its_node_has_ended_is_no_sign_of_life() -> None:
    nodes = UnreachedNodes()
    nodes.disconnected(BEN, 0)
    nodes.announced(BEN, "ben", "", "last", 1)
    assert nodes.oldest(14) is None
    nodes.announced(BEN, "ben", "", "still running", 15)
    assert nodes.oldest(15 + WARN_AFTER_SECONDS)


def test_the_cached_records_of_ipv4_and_ipv6_are_no_sign_of_life_when_they_alternate() -> None:
    nodes = UnreachedNodes()
    for now in (0, 15):
        nodes.forget({BEN})
        nodes.announced(BEN, "ben", "", "IPv4", now)
        nodes.announced(BEN, "ben", "", "IPv6", now)
    assert nodes.oldest(100) is None


def test_the_warning_fits_a_card() -> None:
    assert len(no_path("a" * 128, "b" * 128, "Windows x86_64")) <= 256
