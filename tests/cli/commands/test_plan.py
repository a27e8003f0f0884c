"""`meshinfer plan`: output of plans, predictions and refusals, and the query that it sends."""

import json
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from typer.testing import CliRunner

from meshinfer.api.errors import openai_body
from meshinfer.base.errors import BadInput
from meshinfer.cli.agent_client import error_of
from meshinfer.cli.app import app
from meshinfer.cli.commands.plan import told_once
from tests.cli.scripted_agent import ScriptedAgent

NODES = {"12D3KooWAAAAAAAAanna": {"name": "anna"}, "12D3KooWBBBBBBBBBben": {"name": "ben"}}
ANNA, BEN = NODES


def memory(node_id: str) -> dict[str, Any]:
    parts = {"weight_bytes": 3, "kv_bytes": 2, "activation_bytes": 1, "overhead_bytes": 1, "need_bytes": 7 * 2**20}
    return {"node_id": node_id, "free_bytes": 9 * 2**20, **parts}


def plan_of(*seats: tuple[str, int, int], reason: str) -> dict[str, Any]:
    return {
        "error": None,
        "seats": [{"node_id": node, "start": start, "end": end} for node, start, end in seats],
        "memory": [memory(node) for node, _, _ in seats],
        "predicted_hop_seconds": 0.001,
        "reason": reason,
    }


CHOICE = plan_of((ANNA, 0, 4), (BEN, 4, 6), reason="the fewest nodes that hold it")
OTHER = plan_of((BEN, 0, 3), (ANNA, 3, 6), reason="1 ms more on the way")
STAGE = {
    "compute_seconds": 0.02, "link_seconds": 0.0, "overhead_seconds": 0.001, "chunk_seconds": 0.3, "seconds": 0.021,
    "stream_bytes_per_second": 9e10, "flops_per_second": 5e12, "assumed": "",
}  # fmt: skip
HOP = {"seconds": 0.002, "chunk_seconds": 0.1, "latency_seconds": 0.0015, "message_seconds": 0.0001,
       "bandwidth_bytes_per_second": 4e7, "assumed": ""}  # fmt: skip
PREDICTION = {
    "objective": "latency", "objective_seconds": 12.5, "prompt_tokens": 256, "output_tokens": 256, "concurrency": 4,
    "ttft_seconds": 0.8, "tpot_seconds": 0.046, "compute_seconds": 0.04, "link_seconds": 0.004,
    "overhead_seconds": 0.002, "tokens_per_second_alone": 21.7, "tokens_per_second": 61.0,
    "served_tokens_per_second": 55.5, "is_measured": True,
    "stages": [{**STAGE, "nodes": [ANNA]}, {**STAGE, "nodes": [BEN]}],
    "hops": [{**HOP, "source": ANNA, "target": BEN}, {**HOP, "source": BEN, "target": ANNA}],
}  # fmt: skip
DECLINED = {"node_id": BEN, "explanation": "carl adds nothing: with it a request takes 13.0 s instead of 12.5 s"}
REFUSAL = {"error": "anna alone needs 9.0 GiB and has 2.0 GiB", "seats": [], "memory": []}


@pytest.fixture
def planner(agent: ScriptedAgent) -> ScriptedAgent:
    agent.says("/topology", {"nodes": NODES})
    agent.says("/instance", {"instances": []})
    agent.says("/instance/previews", {"previews": [CHOICE, OTHER, REFUSAL]})
    return agent


def run(agent: ScriptedAgent, *arguments: str):
    return run_briefly(agent, "--verbose", *arguments)


def run_briefly(agent: ScriptedAgent, *arguments: str):
    return CliRunner().invoke(app, ["plan", "tiny", *arguments, "--api", agent.url], env={"COLUMNS": "120"})


def test_a_plan_has_layers_memory_and_one_speed_by_default(planner: ScriptedAgent):
    planner.says("/instance/previews", {"previews": [{**CHOICE, "prediction": PREDICTION}, OTHER, REFUSAL]})

    shown = " ".join(run_briefly(planner).stdout.split())

    assert "anna 0–3 7.0 MiB 9.0 MiB ben 4–5" in shown
    assert shown.count("21.7") == 1
    assert not [word for word in ("Refused", "Ruled out", "Alternatives", "RUNNER", "prefill") if word in shown]


def test_a_refusal_is_short_and_counts_the_shortest_context_as_a_request_does(planner: ScriptedAgent):
    short = {"reason": "memory", "summary": "tiny needs 9 GiB", "remedy": "Add a laptop"}
    planner.says("/instance/previews", {"previews": [REFUSAL | short, REFUSAL]})

    assert run_briefly(planner).stdout.splitlines()[1:] == ["tiny needs 9 GiB.", "Add a laptop."]
    assert parse_qs(urlsplit(planner.asked[-2][0]).query)["context"] == ["256"]
    assert REFUSAL["error"] in run(planner).stdout


def test_the_short_form_of_a_refused_value_names_the_valid_ones():
    refused = BadInput("'memory=8GiB' cannot be assumed", expected="memory=NODE+SIZE")

    assert error_of(openai_body(refused), 400).summary.endswith("cannot be assumed; expected memory=NODE+SIZE")


def test_a_refused_strategy_is_explained_once(planner: ScriptedAgent):
    planner.says("/instance/previews", {"previews": [REFUSAL], "tensor_parallelism": "not possible here"})

    assert "not possible here" in run_briefly(planner).stdout
    assert "not possible here" not in run_briefly(planner, "--strategy", "tensor").stdout


def test_the_return_of_a_laptop_that_the_plan_uses_is_not_advised(planner: ScriptedAgent):
    more = {"advice": {"assume": ["laptop=ben"], "text": "With ben back, it would fit."}, "further_nodes": {BEN: "ben"}}
    planner.says("/instance/previews", {"previews": [CHOICE], **more})
    shown = " ".join(run_briefly(planner).stdout.split())
    assert shown.endswith("ben has dropped out since this plan was made. Plan again.")
    assert "With ben back" not in shown


def test_assumed_changes_come_before_the_plan_and_the_advice_after_it(planner: ScriptedAgent):
    more = {
        "assumed": {"assume": ["laptop=ben"], "text": "With ben back, it would fit."},
        "advice": {"assume": ["laptop=ben", "cable"], "text": "With a cable, it would be faster."},
        "further_nodes": {BEN: "ben"},
        "tensor_parallelism": "this model does not allow it",
    }
    planner.says("/topology", {"nodes": {ANNA: NODES[ANNA]}})
    planner.says("/instance/previews", {"previews": [CHOICE], **more})

    shown = " ".join(run_briefly(planner, "--assume", "laptop=ben").stdout.split())

    assert shown.startswith("With ben back, it would fit. Chosen anna 0–3 → ben 4–5")
    assert "Tensor parallelism: this model does not allow it." in shown
    assert shown.endswith("it would be faster. For that plan: --assume laptop=ben --assume cable")
    queries = [parse_qs(urlsplit(each[0]).query) for each in planner.asked[-2:]]
    assert [(each["assume"], "advise" in each) for each in queries] == [(["laptop=ben"], False), (["laptop=ben"], True)]


def test_best_plan_comes_first_and_all_others_are_shown(planner: ScriptedAgent):
    result = run(planner)

    assert result.exit_code == 0
    assert "anna 0–3 → ben 4–5" in result.stdout
    assert "the fewest nodes that hold it" in result.stdout
    assert "ben 0–2 → anna 3–5" in result.stdout
    assert "anna alone needs 9.0 GiB and has 2.0 GiB" in result.stdout


def test_the_chosen_plan_names_its_kv_cache(planner: ScriptedAgent):
    placement = {"concurrency": 1, "context_tokens": 4096, "placement_id": "ab12"}
    alone = {**CHOICE, "placement": placement, "prediction": {**PREDICTION, "concurrency": 1}}
    planner.says("/instance/previews", {"previews": [alone]})
    shown = run(planner).stdout
    assert "anna 0–3 → ben 4–5  KV cache for 4,096 tokens  ab12" in shown
    assert "at once" not in shown


def test_the_heading_names_the_format_that_all_nodes_store(planner: ScriptedAgent):
    placement = {"concurrency": 1, "context_tokens": 4096, "placement_id": "ab12"}
    seats = [each | {"kv_cache": "f32"} for each in CHOICE["memory"]]
    own_cache = {**CHOICE, "placement": placement, "kv_cache": "f16", "memory": seats}
    planner.says("/instance/previews", {"previews": [own_cache]})
    assert "KV cache for 4,096 tokens in f32" in run(planner).stdout


def test_engines_devices_and_their_memory_are_shown(planner: ScriptedAgent):
    pools = [{"name": name, "need_bytes": 2**30, "free_bytes": 2**31} for name in ("RAM", "Radeon")]
    first, second = CHOICE["memory"]
    mixed = {"runs_on": ["MLX on Apple M3", "llama.cpp on Radeon"], "memory": [first, second | {"pools": pools}]}
    planner.says("/instance/previews", {"previews": [CHOICE | mixed | {"on_disk": "3 GiB of experts stay"}]})

    shown = run(planner, "--engine", "llama", "--experts-on-disk").stdout

    assert "anna: MLX on Apple M3\nben: llama.cpp on Radeon; RAM 1.00 GiB of 2.00 GiB, Radeon 1.00 GiB of" in shown
    assert "3 GiB of experts stay" in shown
    asked = parse_qs(urlsplit(planner.asked[-1][0]).query)
    assert (asked["engine"], asked["experts_on_disk"][0].lower()) == (["llama"], "true")


def test_nodes_that_share_layers_are_joined(planner: ScriptedAgent):
    planner.says("/instance/previews", {"previews": [plan_of((ANNA, 0, 6), (BEN, 0, 6), reason="faster")]})
    assert "anna + ben 0–5" in run(planner, "--strategy", "tensor").stdout
    assert parse_qs(urlsplit(planner.asked[-1][0]).query)["strategy"] == ["tensor"]


def test_a_model_that_has_to_be_downloaded(planner: ScriptedAgent):
    fetches = [{"node_id": BEN, "file_bytes": 2 * 2**30, "seconds": 70.0}]
    download = {"address": "https://hub/a/b", "file_bytes": 6 * 2**30, "seconds": 515.0, "bytes_per_second": 12.5e6}
    answer = {"previews": [{**CHOICE, "fetches": fetches}], "download": {**download, "rate_is": "assumed"}}
    planner.says("/instance/previews", answer | {"load_seconds": 130.0})

    shown = run(planner, "--download-rate", "100Mbit/s").stdout
    assert "6.00 GiB from https://hub/a/b, 9 min at 100 Mbit/s (assumed, see --download-rate)" in shown
    assert (
        "Fetched from the node that pulls it: ben 2.00 GiB (70 s)\nFirst load: about 2 min after the download" in shown
    )
    assert parse_qs(urlsplit(planner.asked[-1][0]).query)["download_rate"] == ["100Mbit/s"]


def test_running_instances_are_shown(planner: ScriptedAgent):
    seats = [{"node_id": BEN, "start": 0, "end": 6}]
    other = {"model_id": "other", "state": "ready", "seats": [{"node_id": ANNA, "start": 0, "end": 9}]}
    planner.says("/instance", {"instances": [{"model_id": "tiny", "state": "ready", "seats": seats}, other]})
    planner.says("/instance/previews", {"previews": [{**CHOICE, "model_id": "tiny"}]})

    lines = run(planner).stdout.splitlines()

    assert lines[0].startswith("Now     ben 0–5 (ready;")
    assert not any("anna 0–8" in line for line in lines)


def test_prediction_is_one_line_and_explain_shows_all_terms(agent: ScriptedAgent):
    agent.says("/topology", {"nodes": NODES})
    agent.says("/instance", {"instances": []})
    agent.says(
        "/instance/previews",
        {"previews": [{**CHOICE, "prediction": PREDICTION, "binds": "compute of anna"}], "declined": [DECLINED]},
    )
    short = run(agent).stdout
    assert "first token after 800.0 ms" in short
    assert "21.7 tokens/s alone, 55.5 with 4 at once" in " ".join(short.split())
    assert "carl adds nothing" in short
    assert "GB/s" not in short
    long = run(agent, "--explain").stdout
    for words in (
        "Bottleneck: compute of anna",
        "90 GB/s",
        "5 TFLOP/s",
        "anna → ben",
        "40 MB/s",
        "the speed of anna: ",
    ):
        assert words in long


def test_explain_names_assumed_values_first(agent: ScriptedAgent):
    hop = {**HOP, "source": ANNA, "target": BEN, "assumed": "not measured yet"}
    told = {**PREDICTION, "is_measured": False, "hops": [hop]}
    agent.says("/topology", {"nodes": NODES})
    agent.says("/instance", {"instances": []})
    agent.says("/instance/previews", {"previews": [{**CHOICE, "prediction": told}], "declined": []})
    result = run(agent, "--explain")
    assert "partly based on assumptions" in " ".join(result.stdout.split())
    assert "Check  anna → ben: not measured yet" in result.stdout


def test_options_are_sent_to_the_planner(planner: ScriptedAgent):
    run(planner, "--objective", "throughput", "--prompt", "4000", "--output", "10", "--layers", "anna=4",
        "--memory-limit", "ben=2GiB")  # fmt: skip
    asked = parse_qs(urlsplit(planner.asked[-2][0]).query)
    assert asked == {
        "model_id": ["tiny"],
        "objective": ["throughput"],
        "prompt_tokens": ["4000"],
        "output_tokens": ["10"],
        "layers": [f"{ANNA}=4"],
        "memory_limits": [f"{BEN}=2GiB"],
    }


def test_json_output_is_the_unchanged_response(planner: ScriptedAgent):
    assert json.loads(run(planner, "--json").stdout)["previews"] == [CHOICE, OTHER, REFUSAL]


def test_nodes_can_be_named_by_the_end_of_their_ids(planner: ScriptedAgent):
    run(planner, "--nodes", "anna", "--nodes", "Bben", "--exclude", BEN, "--context", "100", "--concurrency", "2")

    asked = parse_qs(urlsplit(planner.asked[-2][0]).query)
    assert asked == {
        "model_id": ["tiny"],
        "nodes": [ANNA, BEN],
        "exclude": [BEN],
        "context": ["100"],
        "concurrency": ["2"],
    }


def test_error_for_an_unknown_node_lists_the_known_ones(planner: ScriptedAgent):
    result = run(planner, "--nodes", "carol")

    assert result.exit_code == 1
    assert "carol" in result.stderr
    assert "anna" in result.stderr


def test_command_fails_if_the_model_cannot_be_placed(planner: ScriptedAgent):
    planner.says("/instance/previews", {"previews": [REFUSAL]})

    result = run_briefly(planner)

    assert result.exit_code == 1
    assert "needs 9.0 GiB and has 2.0 GiB" in result.stdout


def test_a_context_that_does_not_fit_is_answered_with_one_that_does(planner: ScriptedAgent):
    planner.says("/instance/previews", {"previews": [{**REFUSAL, "fitting_context_tokens": 20_480}, REFUSAL]})

    result = run(planner, "--context", "100000")

    assert result.exit_code == 1
    assert result.stdout.startswith("This context is too long. The model fits with --context 20480.")


def test_states_and_snapshots_are_shown_beside_the_kv_cache(planner: ScriptedAgent):
    assert "SNAPSHOTS" not in run(planner).stdout
    parts = {"kv_bytes": 700, "state_bytes": 200, "snapshot_bytes": 400}
    planner.says("/instance/previews", {"previews": [{**CHOICE, "memory": [memory(node) | parts for node in NODES]}]})

    shown = " ".join(run(planner).stdout.split())

    assert "KV CACHE STATE SNAPSHOTS PREFILL" in shown
    assert "100 B 200 B 400 B" in shown
    assert "No memory is left for snapshots" not in shown

    parts["snapshot_bytes"] = 0
    planner.says("/instance/previews", {"previews": [{**CHOICE, "memory": [memory(node) | parts for node in NODES]}]})
    assert "No memory is left for snapshots" in run(planner).stdout


def test_equal_refusals_are_combined_in_one_line():
    alike = [{"error": f"{name} alone: too small", "nodes": [node]} for node, name in ((ANNA, "anna"), (BEN, "ben"))]
    other = {"error": "nobody may", "nodes": []}

    assert told_once([*alike, other], NODES) == ["anna, ben alone: too small", "nobody may"]


def test_requests_that_exceed_the_kv_cache_get_no_false_figures(planner: ScriptedAgent):
    small = {"placement": {"concurrency": 4, "context_tokens": 128}, "prediction": PREDICTION}
    planner.says("/instance/previews", {"previews": [CHOICE | small]})
    shown = run(planner, "--prompt", "30000").stdout
    assert "less than you asked for" in shown
    assert "at once" not in shown
