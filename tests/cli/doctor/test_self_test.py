"""`doctor --self-test`: each verdict can fail, a failed part stops no other, and the report has no secrets."""

# Needs llama.cpp.

import json
import math
import sys
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import DeadlineExceeded, MeshinferError
from meshinfer.base.units import GIB, MIB
from meshinfer.cli.app import app
from meshinfer.cli.bench.figures import summarise
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.doctor.self_test import parts
from meshinfer.cli.doctor.self_test.report import LOG_LINES, make_report
from meshinfer.cli.doctor.self_test.sandbox import Sandbox, sandbox
from meshinfer.cli.doctor.self_test.verdicts import (
    Request,
    RunnerMemory,
    SampledTokens,
    check_undisturbed,
    judge_memory,
    judge_speed,
    judge_tokens,
)
from meshinfer.system.hardware.nvidia import DEVICE_VARIABLE, Gpu, GpuChoice
from meshinfer.system.redaction import private_texts
from tests.engine.llama.faulty_gpu import linux_only, plug_in

REQUEST = Request("greedy", (9,), 3)
WHOLE, OTHER = SampledTokens(REQUEST, (1, 2, 3)), SampledTokens(REQUEST, (1, 5, 6))


@pytest.mark.parametrize(
    ("split", "margins", "state", "text"),
    [
        (WHOLE, [0, 0, 0], "good", "the same as unsplit"),
        (OTHER, [0, 0.1, 0], "good", "1 of 1 responses leave the unsplit ones at a near tie"),
        (OTHER, [0, 0.6, 0], "bad", "first token 2"),
        (OTHER, [0, 0.1, 4], "bad", "first token 3"),  # a near tie excuses no later token
        (WHOLE, [0, 0, 4], "bad", "first token 3"),  # split and unsplit are wrong alike
        (OTHER, [0, math.nan, 0], "bad", "first token 2"),
        (SampledTokens(REQUEST, (1, 2)), [0, 0], "bad", "2 tokens instead of 3"),
        (WHOLE, None, "good", "the same as unsplit"),
        (OTHER, None, "notice", "differ from the unsplit ones"),
    ],
)
def test_tokens_may_differ_only_at_near_ties(split, margins, state, text):
    found = judge_tokens("pipeline", [split], [WHOLE], {WHOLE: [0, 0, 0], split: margins} if margins else {}, 0.5)

    assert found.state == state
    assert text in found.text


def test_a_repair_does_not_hide_a_crashed_runner():
    def instances(epoch, placement_id):
        return [{"epoch": epoch, "placement": {"placement_id": placement_id}}]

    wanted, split = {"placement_id": "split"}, instances(1, "split")
    check_undisturbed(wanted, split, split)
    for seen in ([instances(2, "whole")], [split, instances(2, "split")], [split, []]):
        with pytest.raises(MeshinferError, match="placed again"):
            check_undisturbed(wanted, *seen)


@pytest.mark.parametrize(
    ("device", "arrays", "process", "state"),
    [
        ("cpu", 800, 1050, "good"),
        ("cpu", 800, 1200, "bad"),
        ("cpu", 0, 100, "bad"),
        ("metal", 800, 1000, "good"),
        ("metal", 1600, 100, "bad"),
        ("metal", 800, 1600, "bad"),
        ("metal", 800, 1200, "notice"),
        ("metal", 950, 1000, "notice"),
        ("cuda", 800, 3000, "good"),
        ("cuda", 950, 100, "notice"),
        ("cuda", 1350, 100, "bad"),
    ],
)
def test_the_peak_on_the_device_must_keep_the_promise(device, arrays, process, state):
    runner = RunnerMemory("unsplit", 1000 * MIB, 800 * MIB, arrays * MIB, process * MIB)

    assert judge_memory(runner, device).state == state


@pytest.mark.parametrize(
    ("mlx_lm", "predicted", "state", "text"),
    [
        (55, 60, "good", "50.0 (5.0 to 52.0) tokens/s, 91% of mlx-lm's 55.0"),
        (500, 60, "notice", "slower than mlx-lm"),
        (55, 200, "notice", "far from the prediction"),
        (55, 20, "notice", "far from the prediction"),
        (55, None, "notice", "no prediction"),
    ],
)
def test_slow_speed_is_only_a_warning(mlx_lm, predicted, state, text):
    def summary(*rates):
        return summarise([{"rate": rate} for rate in rates])["rate"]

    found = judge_speed("decode", summary(5, 50, 52), summary(mlx_lm), predicted)

    assert found.state == state
    assert text in found.text


def test_the_model_is_sized_to_the_device():
    def weights(free, **device):
        facts = {"computes_float32": False, "keeps_weights": False, "device_memory_bytes": None} | device
        return parts.size_for(facts, free).shape.weight_count

    mac, ci_runner = weights(10 * GIB, device_memory_bytes=11 * GIB), weights(3 * GIB, device_memory_bytes=5 * GIB)
    cpu = weights(10 * GIB, computes_float32=True, keeps_weights=True)

    assert mac > 1e9 > ci_runner > cpu > 20 * weights(10 * GIB, computes_float32=True)
    assert weights(30 * GIB, device_memory_bytes=2 * GIB) == ci_runner


# --- the report -------------------------------------------------------------------------------------


def test_the_report_has_no_secrets_names_or_addresses(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    variables = {
        "HF_TOKEN": "token-of-the-hub",
        "MESHINFER_API_KEY": "key-of-the-api",
        "MESHINFER_JOIN_CODE": "code-of-the-users-mesh",
        "https_proxy": "http://proxyuser:pass%21word@proxy.corp.example:3128",
        "USERPROFILE" if sys.platform == "win32" else "HOME": "/Users/some one",
        "LOGNAME": "xq",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("socket.gethostname", lambda: "Laptop-17.corp.example")
    private = [
        *variables.values(),
        *(tmp_path.as_posix(), json.dumps(str(tmp_path))[1:-1], "S-1-5-21-1004336348-1177238915-682003330-1001"),
        *("pass!word", "code-of-the-test", str(tmp_path), "laptop-17", "hf_" + "a" * 34, "192.168.1.20", "10.0.0.7"),
        *("fe80::1c2b:3aff:fe4d:5e6f", "2001:db8::5", "a4:83:e7:12:34:56", "GPU-8f6e1c2a-0b1d-4c5e-9a7b-123456789abc"),
    ]
    text = " ".join(private) + " /ip4/10.0.0.7/tcp/1 [2001:db8::5]:80 Bearer other-key socks5://me:other-password@h"
    logs = {"speed: first": "\n".join(private)}

    found = [Finding("speed", each, state="bad") for each in private]
    report = make_report({"system": text}, found, logs, private_texts(tmp_path, ["code-of-the-test", ""]))

    for shown in (report.text(), repr(report)):
        assert not [each for each in (*private, "proxyuser", "other-key", "other-password") if each in shown]


def test_the_report_keeps_what_a_developer_needs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    monkeypatch.setenv("LOGNAME", "al")
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")
    line = "10:15:22,721 meshinfer.runner: Metal is false in mlx::core::eval, mlx 0.32.4, Linux-5.15.167.4-microsoft"
    log = "\n".join([*map(str, range(100)), line, "``` \x1b[2J 127.0.0.1:80"])

    text = make_report({}, [Finding("speed", "lost", state="bad")], {"speed": log}, private_texts(tmp_path, [])).text()

    lines = text.splitlines()
    assert lines[-3:] == [line, "''' \ufffd[2J <loopback>:80", "```"]
    assert len(lines) - lines.index("--- speed ---") - 2 == LOG_LINES


# --- failing parts ----------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def _without_the_test_program(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """It takes two seconds, and `test_confinement.py` covers it."""
    if "broken_machine" not in request.fixturenames:
        monkeypatch.setattr(parts.SelfTest, "_test_confinement", lambda _: None)


def python(code: str) -> list[str]:
    return [sys.executable, "-S", "-c", code]


def test_a_part_that_hangs_is_ended_with_its_processes_and_can_start_no_more():
    before, refused = set(psutil.Process().children()), []

    def hang():
        for _ in range(2):
            try:
                box.run_job("hanging", python("import time; time.sleep(600)"))
            except MeshinferError as error:
                refused.append(error.what)

    with sandbox() as box:
        with pytest.raises(DeadlineExceeded):
            box.attempt(hang, 0.2)

        assert set(psutil.Process().children()) <= before
        assert refused[-1] == "this part of the self-test has ended"
    assert not box.directory.exists()


def test_processes_of_the_test_get_none_of_the_users_settings(monkeypatch: pytest.MonkeyPatch):
    for name in ("HOME", "MODELS", "API_KEY", "JOIN_CODE"):
        monkeypatch.setenv(f"MESHINFER_{name}", "the user's")
    monkeypatch.setenv("HF_TOKEN", "the user's")
    seen = []

    with sandbox() as box:
        job = python("import json, os; print(json.dumps(list(os.environ.values())))")
        box.attempt(lambda: seen.extend(box.run_job("job", job)), 60)

    assert box.join_code in seen
    assert "the user's" not in seen


@pytest.fixture
def broken_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """The engine answers; agents do not start, and mlx-lm crashes."""
    device = {"computes_float32": True, "keeps_weights": False, "device_memory_bytes": None, "slow_because": ""}
    answer = json.dumps(device | {"accelerator": "CPU (test)", "blas": "MLX's own"})
    crash = "import os, sys; print('last words', file=sys.stderr, flush=True); os.kill(os.getpid(), 9)"

    def refuse(*_):
        raise OSError("no agent today")

    monkeypatch.setattr(
        parts, "engine_command", lambda job, *_: python(f"print({answer!r})" if job == "accelerator" else crash)
    )
    monkeypatch.setattr(parts.SelfTest, "_make_model", lambda _: None)
    monkeypatch.setattr(Sandbox, "start_agent", refuse)


@pytest.mark.ci
@pytest.mark.usefixtures("broken_machine")
def test_each_failed_part_is_a_line_with_its_log():
    result = CliRunner().invoke(app, ["doctor", "--self-test", "--json"])

    report = json.loads(result.stdout)
    failed = {each["about"]: each["text"] for each in report["findings"] if each["state"] == "bad"}
    assert (result.exit_code, report["passed"]) == (1, False)
    assert failed.keys() >= {"speed", "mlx-lm speed", "unsplit", "tensor", "pipeline", "failover", "mlx-lm logits"}
    assert "confinement" in {each["about"] for each in report["findings"]} - failed.keys()
    assert failed["failover"] == "OSError: no agent today"
    assert failed["mlx-lm logits"].startswith(("mlx-lm ended with SIGKILL", "mlx-lm ended with code 9"))
    assert report["logs"]["mlx-lm logits: mlx-lm"] == "last words"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("default", "same_tokens", "state", "text"),
    [
        ([58, 60], True, "good", "decodes 91.0 (90.0 to 92.0) tokens/s, and 59.0 (58.0 to 60.0) with MLX's own"),
        ([91, 99], True, "good", "95.0"),  # the ranges overlap
        ([98, 99], True, "notice", "faster here; set MLX_MAX_OPS_PER_BUFFER=50"),
        ([58, 60], False, "notice", "the tokens differ"),
    ],
)
def test_a_mac_compares_the_limits_of_command_buffers(monkeypatch, default, same_tokens, state, text):
    device = {"computes_float32": False, "device_memory_bytes": GIB, "slow_because": "", "accelerator": "Apple M1"}
    rounds = [{"lifted": 90, "default": default[0]}, {"lifted": 92, "default": default[1]}]
    results = {"engine": device, "buffers": {"rounds": rounds, "same_tokens": same_tokens}}

    def refuse(*_):
        raise OSError("no agent today")

    monkeypatch.setattr(parts, "gpu_api", lambda: "metal")
    monkeypatch.setattr(Sandbox, "run_job", lambda _box, name, _command: results[name])
    monkeypatch.setattr(parts.SelfTest, "_make_model", lambda _: None)
    monkeypatch.setattr(Sandbox, "start_agent", refuse)

    (found,) = (each for each in parts.run_self_test(lambda _: None).findings if each.about == "buffers")

    assert found.state == state
    assert text in found.text


@pytest.mark.ci
@pytest.mark.every_commit
@linux_only
def test_each_device_of_llama_cpp_is_tested_even_without_mlx(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    plug_in(tmp_path, monkeypatch).write_text("wrong 0")
    monkeypatch.setattr(parts, "choose_gpus", lambda _: 1 / 0)

    found = {each.about: each for each in parts.run_self_test(lambda _: None).findings}

    assert [found[about].state for about in ("device", "llama.cpp CPU", "llama.cpp Faulty0")] == ["bad", "good", "bad"]
    assert "differ from the CPU's" in found["llama.cpp Faulty0"].text


def test_an_engine_that_does_not_start_is_reported(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(parts, "engine_command", lambda *_: python("import mlx_of_another_system"))

    result = CliRunner().invoke(app, ["doctor", "--self-test"])

    assert result.exit_code == 1
    assert "FAILED   engine ended with code 1" in result.stdout
    assert "No module named 'mlx_of_another_system'" in result.stdout
    assert "not run: they need the device" in result.stdout


@pytest.mark.parametrize(("setting", "device"), [(["1", "0"], "GPU-bbbb"), (["none"], "none"), ([], "")])
def test_the_first_chosen_gpu_is_tested_and_a_mac_keeps_its_own(monkeypatch: pytest.MonkeyPatch, setting, device):
    gpus = {"0": Gpu(0, "GPU-aaaa", "small"), "1": Gpu(1, "GPU-bbbb", "large")}
    monkeypatch.setattr(parts, "choose_gpus", lambda wanted: GpuChoice(tuple(filter(None, map(gpus.get, wanted)))))
    monkeypatch.setattr(parts, "cuda_build", lambda: "")
    tell_device = f"import os, sys; sys.exit('device: ' + os.environ['{DEVICE_VARIABLE}'] + '.')"
    monkeypatch.setattr(parts, "engine_command", lambda *_: python(tell_device))

    report = parts.run_self_test(lambda _: None, setting)

    assert report.logs["device: engine"] == f"device: {device}."


def test_warnings_do_not_fail_the_test(monkeypatch: pytest.MonkeyPatch):
    report = make_report({}, [Finding("decode", "slow", state="notice")], {}, {})
    monkeypatch.setattr(parts, "run_self_test", lambda *_: report)

    result = CliRunner().invoke(app, ["doctor", "--self-test"])

    assert result.exit_code == 0
    assert "self-test: passed" in result.stdout
    assert "decode  warning  slow" in result.stdout
