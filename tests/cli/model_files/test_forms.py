"""Commands take the form of a catalogue's model that suits this machine, from a hub on loopback."""

import json
import sys
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from meshinfer.api.naming.model_names import ModelNames
from meshinfer.base.errors import MeshinferError, NoRoom, Refused
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.agents.model_choice import model_to_get
from meshinfer.cli.app import app
from meshinfer.cli.conversation import autostart
from meshinfer.cli.model_files import forms, machine_card
from meshinfer.models import engine_jobs
from meshinfer.models import pull as pulling
from meshinfer.models.catalogue import FORMS, KNOWN, name_for_mlx, open_alias, parse_model_name
from meshinfer.models.forms import chosen_for_stored, chosen_form
from meshinfer.models.sources.quantisations import chosen_files, split_tag
from meshinfer.system.hardware.nvidia import cuda_build
from meshinfer.system.host import is_windows
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from tests.cli.scripted_agent import ScriptedAgent
from tests.engine.llama.tiny_models import tiny_model
from tests.engine.mlx.every_model import write_weights
from tests.models import gguf_kit
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.gpus import fake_nvidia_smi, gpu_line
from tests.tools.hub_server import HubServer, Reply, hub_server
from tests.tools.machine_cards import gaming_pc, macbook, windows_laptop, without_llama
from tests.tools.text import write_tiny_text
from tests.tools.tiny_model import describe_tiny, write_tiny_model

ALIAS = "qwen3-0.6b"
MLX, GGUF = (form.model_id for form in FORMS[ALIAS])
GGUF_REPOSITORY = split_tag(GGUF)[0]


class Machine:
    """A home on a machine of which a test sets the card."""

    def __init__(self, home: Path, hub: HubServer) -> None:
        self.home, self.hub, self.card = home, hub, windows_laptop("this machine")

    def own_card(self, _home: object) -> NodeCard:
        return replace(self.card, models=store_of(self.home).held())

    def run(self, *words: str) -> Any:
        return CliRunner().invoke(app, [*words, "--home", str(self.home)], env={"MESHINFER_API": ""})

    def stored(self) -> list[str]:
        return [each.model_id for each in store_of(self.home).held()]


@pytest.fixture(scope="module")
def gguf_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_model("qwen3", tmp_path_factory.mktemp("gguf"))


@pytest.fixture
def machine(gguf_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    def describe(directory: Path, *more: Any) -> Any:
        return (gguf_kit.describe if any(directory.glob("*.gguf")) else describe_tiny)(directory, *more)

    forget_hub_settings(monkeypatch, tmp_path)
    gguf_kit.run_jobs_here(monkeypatch)
    monkeypatch.setattr(engine_jobs, "check_runs", lambda *_: None)  # takes seconds
    monkeypatch.setitem(pulling.pull.__kwdefaults__ or {}, "describe", describe)
    repositories = {MLX: write_tiny_model(tmp_path / "mlx"), GGUF_REPOSITORY: {"Qwen3-0.6B-Q4_K_M.gguf": gguf_file}}
    with hub_server(repositories) as hub:
        use_hub(monkeypatch, hub.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub-of-children"))
        machine = Machine(tmp_path / "home", hub)
        monkeypatch.setattr(forms, "own_card", machine.own_card)
        yield machine


def test_each_model_has_a_gguf_form_whose_tag_selects_a_file():
    single = [known.alias for known in KNOWN if known.alias not in FORMS]
    assert single == [
        "smollm2-135m", "smolvlm-256m", "qwen3.6-35b-a3b-mtp", "mistral-5-nano", "deepseek-v4.1-flash",
        "deepseek-v4.1-flash-1214",
    ]  # fmt: skip
    assert parse_model_name(f"{single[-1]}:gguf") == parse_model_name(single[-1])
    assert split_tag(parse_model_name(single[-2])) == ("unsloth/DeepSeek-V4.1-Flash-1017-GGUF", "UD-IQ1_S")
    for alias, (mlx, gguf) in FORMS.items():
        repository, tag = split_tag(gguf.model_id)
        files = [f"m-{kind}.gguf" for kind in ("Q8_0", "Q4_K_S", tag)]
        assert chosen_files(files, tag, repository) == files[-1:]
        assert parse_model_name(f"{alias}:GGUF") == gguf.model_id
        assert 0.8 < gguf.size_bytes / mlx.size_bytes < 1.2


@pytest.mark.parametrize(
    ("typed", "held", "meant"),
    [
        (ALIAS, [], MLX),
        (ALIAS, [GGUF], GGUF),
        (ALIAS, [GGUF_REPOSITORY], GGUF_REPOSITORY),
        (ALIAS, [GGUF, MLX], MLX),
        ("qwen3:0.6b", [GGUF], GGUF),
        (f"{ALIAS}:mlx", [GGUF], MLX),
        (MLX, [GGUF], MLX),
        (ALIAS, [ALIAS, GGUF, MLX], ALIAS),
    ],
)
def test_a_short_name_means_the_stored_form(typed: str, held: list[str], meant: str):
    assert parse_model_name(typed, held) == meant


@pytest.mark.slow
def test_a_pull_takes_the_fastest_form_and_keeps_it(machine: Machine):
    said = machine.run("pull", ALIAS).stderr
    assert f"{ALIAS}: the GGUF form is taken, because no other form is clearly faster on this machine." in said
    machine.card = macbook()
    assert "form" not in machine.run("pull", ALIAS).stderr
    assert machine.stored() == [GGUF]

    assert machine.run("pull", f"{ALIAS}:mlx").exit_code == 0
    assert f"Use it as `{ALIAS}:gguf`" in machine.run("pull", f"{ALIAS}:gguf").stderr
    assert machine.run("rm", f"{ALIAS}:mlx").exit_code == 0
    assert f"Its weights stay for {ALIAS}:gguf" in machine.run("rm", ALIAS).stderr
    assert machine.run("rm", f"{ALIAS}:gguf").exit_code == 0
    assert machine.stored() == []


def test_a_pull_takes_the_other_form_if_one_is_missing_or_gated(machine: Machine):
    del machine.hub.repositories[GGUF_REPOSITORY]
    assert machine.run("pull", f"{ALIAS}:gguf").exit_code == 1
    assert f"Trying the other form, {MLX}, because {machine.hub.url} has no" in machine.run("pull", ALIAS).stderr
    assert machine.stored() == [MLX]


def test_a_restrictive_licence_is_named_before_the_download(machine: Machine):
    said = " ".join(machine.run("pull", "mistralai/NemoChonk-Nano-95B-A7B-Preview").stderr.split())
    assert "mistral-5-nano has Mistral's own licence" in said


@pytest.mark.ci
def test_a_model_that_fits_in_no_form_is_refused_before_its_download(machine: Machine):
    machine.hub.repositories[FORMS["llama-3.3-70b"][0].model_id] = machine.hub.repositories[MLX]
    result = machine.run("pull", "llama-3.3-70b")
    assert (result.exit_code, machine.hub.served) == (1, [])
    assert "the largest model that fits is" in " ".join(result.stderr.split())
    assert machine.run("pull", "llama-3.3-70b:mlx").exit_code == 0


@pytest.mark.ci
@pytest.mark.parametrize(
    ("alias", "card", "form"),
    [
        ("qwen3.6-35b-a3b", replace(without_llama(macbook()), fails_over_to_disk=True), "mlx"),
        ("qwen3.6-35b-a3b", replace(macbook(), fails_over_to_disk=False), "mlx"),
        ("qwen3.6-35b-a3b", replace(windows_laptop(), fails_over_to_disk=True), "gguf"),
        ("inkling-2-mini", replace(macbook(), fails_over_to_disk=True, extras=("llama", "vlm")), "gguf"),
    ],
)
def test_experts_on_disk_take_the_mlx_form_where_mlx_reads_them(
    alias: str, card: NodeCard, form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def chosen_forms(_url: str, _key: str, _home: Path, alias: str, *options: Any) -> Any:
        return {alias: chosen_form(alias, Topology.of([card], ()), (), *options)}

    monkeypatch.setattr(forms, "chosen_forms", chosen_forms)
    monkeypatch.setattr(autostart, "mesh_names", lambda *_: ModelNames([]))
    monkeypatch.setattr(autostart, "pull_by_agent", lambda _url, _key, body: body["model"])
    with pytest.raises(NoRoom):
        autostart.provide_model(alias, "no agent", "", tmp_path)
    pulled = autostart.provide_model(alias, "no agent", "", tmp_path, experts_on_disk=True)
    assert pulled == parse_model_name(f"{alias}:{form}")


@pytest.mark.skipif(sys.platform != "linux", reason="MLX's CUDA build")
@pytest.mark.parametrize(("cuda", "has_llama"), [(13, False), (13, True), (0, True)])
def test_without_an_agent_vram_and_ram_are_told_apart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cuda: int, has_llama: bool
):
    fake_nvidia_smi(tmp_path, [gpu_line(0, free_mib=12000)])
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("meshinfer.system.hardware.nvidia.cuda_build", lambda: cuda)
    monkeypatch.setattr("meshinfer.cli.engine.install.installed_backend", lambda: "cuda")
    monkeypatch.setattr(machine_card, "installed_extras", lambda: ("llama",) * has_llama)
    monkeypatch.setattr(machine_card, "total_bytes", lambda: 32 * 2**30)
    monkeypatch.setattr(machine_card, "available_bytes", lambda: (30 if cuda else 18) * 2**30)
    chosen = chosen_form("qwen3.6-35b-a3b", Topology.of([forms.own_card(tmp_path)], ()))
    assert (chosen.form, chosen.refusal, not chosen.needs_llama) == ("gguf", "", has_llama)


def test_if_both_forms_are_gated_the_error_names_the_chosen_one(machine: Machine):
    machine.hub.files.append(Reply(403, {"X-Error-Code": "GatedRepo"}))
    result = machine.run("pull", ALIAS)
    assert (result.exit_code, machine.stored()) == (1, [])
    assert f"{GGUF_REPOSITORY} is gated" in " ".join(result.stderr.rpartition("error")[2].split())


def test_without_an_agent_a_cpu_is_slow_only_under_windows(tmp_path: Path):
    assert forms.own_card(tmp_path).main_device.arithmetic.converts_weights == (is_windows() and not cuda_build())


def test_the_base_of_an_adapter_is_a_form_that_mlx_runs():
    mlx, gguf = (form.model_id for form in FORMS["qwen3.5-4b"])
    assert (name_for_mlx(ALIAS, [GGUF]), name_for_mlx("qwen3.5-4b", [gguf])) == (ALIAS, mlx)
    assert name_for_mlx("qwen3.5-4b", ["qwen3.5-4b"]) == "qwen3.5-4b"


def test_the_note_names_nodes_that_need_llama_cpp_to_take_requests():
    mesh = Topology.of([gaming_pc(), without_llama(macbook())], ())
    assert chosen_form("gemma-4-e4b", mesh).note.endswith("on macbook too, run `meshinfer engine install` there.")
    assert chosen_form(ALIAS, mesh).note.endswith("names the other form.")


@pytest.mark.ci
def test_the_list_shows_the_form_that_a_pull_would_take(machine: Machine):
    (row,) = (row for row in json.loads(machine.run("models", "list", "--json").stdout) if row["alias"] == ALIAS)
    assert (row["id"], row["form"], row["size_bytes"]) == (GGUF, "gguf", FORMS[ALIAS][1].size_bytes)


@pytest.fixture
def installed(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The machine lacks llama.cpp, and its user accepts offers. The list gets what is installed."""
    done: list[str] = []

    def install(extra: str, *_: object) -> None:
        done.append(extra)
        machine.card = windows_laptop("this machine")

    machine.card = without_llama(machine.card)
    monkeypatch.setattr(forms, "installed_extras", lambda: tuple(done))
    monkeypatch.setattr(forms, "can_ask", lambda: True)
    monkeypatch.setattr(forms.typer, "confirm", lambda *_, **__: True)
    monkeypatch.setattr(forms, "add_extra", install)
    return done


def test_llama_cpp_is_offered_before_the_form_is_chosen(machine: Machine, installed: list[str]):
    assert forms.with_form("gemma-4-e4b", str, None, "", machine.home) == FORMS["gemma-4-e4b"][0].model_id
    assert forms.with_form("gemma-4-e4b", str, None, "", machine.home, offers_llama=True).endswith("GGUF__Q4_K_M")
    assert installed == ["llama"]


@pytest.mark.usefixtures("installed")
def test_after_a_failed_installation_a_form_that_runs_is_taken(machine: Machine, monkeypatch: pytest.MonkeyPatch):
    def fail(*_: object) -> None:
        raise MeshinferError("no build works")

    monkeypatch.setattr(forms, "add_extra", fail)
    taken = forms.with_form("gemma-4-e4b", str, None, "", machine.home, offers_llama=True, asks=True)
    assert taken == FORMS["gemma-4-e4b"][0].model_id


def test_one_question_covers_the_disk_and_the_installation(
    machine: Machine, installed: list[str], monkeypatch: pytest.MonkeyPatch
):
    replies = [False, True]
    monkeypatch.setattr(forms.typer, "confirm", lambda *_, **__: replies.pop(0))
    options: dict[str, Any] = {"offers_llama": True, "asks": True, "use_disk": lambda: installed.append("disk")}
    with pytest.raises(Refused):
        forms.with_form("gpt-oss-120b", str, None, "", machine.home, **options)
    assert installed == []
    assert forms.with_form("gpt-oss-120b", str, None, "", machine.home, **options) == FORMS["gpt-oss-120b"][1].model_id
    assert installed == ["llama", "disk"]


@pytest.mark.parametrize(("others", "expected"), [([], ["llama"]), ([macbook()], [])])
def test_llama_cpp_is_offered_for_a_stored_model_that_would_run_here(
    machine: Machine, installed: list[str], agent: ScriptedAgent, others: list[NodeCard], expected: list[str]
):
    chosen = chosen_for_stored(FORMS[ALIAS][1].card, Topology.of([machine.card, *others], ()))
    agent.says("/instance", {"instances": []})
    agent.says("/models/forms", {"forms": [asdict(chosen)]})
    agent.says("/node_id", machine.card.node_id)
    agent.says("/topology", {"nodes": {machine.card.node_id: {}}})
    forms.advise_if_slow(GGUF, agent.url, "", machine.home)
    assert installed == expected


@pytest.mark.slow
@pytest.mark.parametrize(("exists", "setting"), [(True, "true"), (False, "true"), (True, "false")])
def test_a_pull_brings_the_draft_model_if_it_can(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool, setting: str
):
    large, small = FORMS["qwen3-8b"][0].model_id, write_tiny_text(tmp_path / "small")
    write_weights(small, "llama", vocab_size=272)
    assert machine.run("config", "set", "speculative_decoding", setting).exit_code == 0
    with hub_server({large: tmp_path / "mlx", **({MLX: small} if exists else {})}) as hub:
        use_hub(monkeypatch, hub.url)
        assert machine.run("pull", "qwen3-8b:mlx").exit_code == 0
    assert machine.stored() == ([MLX, large] if exists and setting == "true" else [large])
    assert not store_of(machine.home).unfinished()


@pytest.mark.parametrize("name", ["qwen4", "qwen4:latest", "qwen4:35b", "qwen4:35b-a3b"])
def test_ollamas_names_of_qwen_4_leave_the_form_open(name: str):
    mlx, gguf = (each.model_id for each in FORMS["qwen4-35b-a3b"])
    assert (model_to_get(name, []), open_alias(name, mlx)) == (mlx, "qwen4-35b-a3b")
    assert ModelNames([gguf]).resolve(name).model_id == model_to_get(name, [gguf]) == gguf


@pytest.mark.parametrize("stored", ["ollama/qwen4", "me/Qwen4-tuned"])
def test_a_short_name_keeps_meaning_a_stored_model(stored: str):
    assert model_to_get("qwen4", [stored]) == stored
