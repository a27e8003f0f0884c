"""A wrong wall clock does not affect a node: nodes never compare wall-clock times.

`tests/sim/membership/test_clocks.py` and `./scripts/chaos` (`--only clocks`, `--machines clocks`) run nodes with wrong clocks. This
module lists the files that may read the wall clock, and checks that the agent uses only trio's clock otherwise, which a
simulation can control.
"""

from __future__ import annotations

import re
from pathlib import Path

import meshinfer

MAY_READ_IT = {
    "api/app.py": "creation time of models, a field of the OpenAI API",
    "extras/batches/api/job.py": "the window of a batch, which outlives the agent; fields of the OpenAI API",
    "extras/batches/api/routes.py": "creation time of files and batches, a field of the OpenAI API",
    "api/prompting/conversation_dates.py": "chat templates that contain the date",
    "api/security/sign_in.py": "end of a browser's session, which a suspended machine must not delay",
    "api/security/client_keys.py": "expiry of a key, which outlives the agent",
    "node/records/usage.py": "a key's last use, which lists show",
    "api/security/sign_outs.py": "a sign-out is kept until its cookie has expired, also across restarts",
    "api/security/page_tokens.py": "expiry of a page's token, which other nodes check; it tolerates days of clock skew",
    "api/admin/events.py": "times that the page shows",
    "api/received.py": "creation time of responses, a field of the OpenAI API",
    "api/openai/responses/output.py": "completion time of responses, a field of the OpenAI API",
    "api/admin/recent_warnings.py": "times that the page shows",
    "api/ollama/models.py": "time of unloading, a field of Ollama's API",
    "api/http/tls.py": "a warning about an expired certificate",
    "prefix_cache/storage.py": "age of a file; serials that differ from those of an earlier index",
    "prefix_cache/store.py": "age of a block, which outlives the agent",
    "extras/batches/cli/command.py": "the date of a batch",
    "extras/batches/cli/jobs.py": "age of a job, which outlives the command",
    "cli/bench/measuring.py": "date of a measurement",
    "cli/commands/cache.py": "age of a block; the stamp of a switch, without an agent",
    "cli/doctor/crashes.py": "the time of a crash",
    "system/kills.py": "the period that is searched in the system's log",
    "cli/doctor/machine.py": "comparison with a server's clock, to find a wrong one",
    "cli/agents/home_cache.py": "the stamp of a clear, without an agent",
    "cli/commands/logs.py": "the option --since",
    "cli/report/excerpt.py": "the time of a message",
    "cli/output/log_lines.py": "the time of a message",
    "cli/commands/keys.py": "the date of a key",
    "models/progress.py": "age of a file",
    "node/records/files.py": "order of changes to a name: each is stamped later than the one that it replaces",
    "models/pull_clock.py": "order of a model's versions: a hybrid logical clock, which moves past that of any other node",
    "runner/main.py": "chat templates that contain the date",
    "runner/seat_process.py": "age of a file",
    "node/cache_control.py": "order of clears and switches: a hybrid logical clock, as for a model's versions",
    "api/admin/keys.py": "expiry of a key, which outlives the agent",
    "api/admin/stored.py": "the latest date on which hidden blocks expire",
    "cli/commands/stored.py": "the date on which data expires",
    "jobs/local_inputs.py": "age of the input of a batch, which outlives the agent",
    "jobs/outboxes.py": "age of a stored response, which counts a suspend; it is sent as a duration",
    "jobs/replication.py": "age of a stored response, which counts a suspend",
    "jobs/requests.py": "age of a stored response, which counts a suspend",
    "jobs/storage.py": "age of a sealed copy, which outlives the agent",
    "jobs/tombstones.py": "expiry of a tombstone, which outlives the agent; it is sent as a duration",
    "machine/verdicts.py": "end of a GPU's ban, which outlives the agent",
    "machine/facts.py": "age of a file",
    "machine/speed_probe.py": "age of a slow model's speed, which outlives the agent",
    "node/records/registry.py": "measures how far other nodes' clocks are ahead",
    "agent/pausing.py": "end of a pause, which outlives the agent and counts a suspend",
    "placement/remembered_placements.py": "order of a user's placements: each is stamped later than the one that it replaces",
    "placement/moves/group_delays.py": "age of a tensor group's measurement, which outlives the agent",
    "placement/remembered_loads.py": "order of loads and unloads: a hybrid logical clock, and measured offsets",
    "failover/waiting.py": "the time since which a node is missing, in messages",
    "system/files.py": "age of a file",
    "system/native/llama_kernels.py": "the age of a failed build, across restarts",
    "text/model.py": "chat templates that contain the date",
    "text/templates/ollama_templates.py": "chat templates that contain the date",
    "tests/tools/real_agents/chaos_agents.py": "comparison with timestamps in logs",
    "tests/tools/backend.py": "end of a pause, as in the real backend",
    "tests/tools/small_model.py": "age of a file",
    "extras/simulator/clocks.py": "replaces the wall clock of simulated nodes",
    "tests/tools/real_agents/repair_story.py": "comparison with timestamps in logs",
    "transport/libp2p/hardening.py": "message numbers that differ after each start",
}
READS_IT = re.compile(r"\btime\.(time|time_ns|localtime|gmtime|ctime)\b|\b(datetime|date)\.(now|utcnow|today)\b")

READS_ANOTHER = re.compile(r"\btime\.(monotonic|perf_counter|process_time|thread_time)(_ns)?\b")
WITHOUT_TRIO = {
    "garbage.py": "processor time, to find a calm moment",
    "other_programs.py": "measures in a thread how much of a core it gets",
    "download.py": "runs in a process of its own",
    "hub_sender.py": "runs in a process of its own",
    "prompt_process.py": "runs in a process of its own",
}
USE_TRIOS_CLOCK = (
    *("base", "topology", "planning", "wire", "mesh", "api", "models/transfer", "agent", "jobs", "sessions"),
    *("placement", "failover", "machine", "seats", "node", "extras/batches/api", "extras/documents/api"),
)
"""Packages whose code runs in the agent's event loop. Other packages contain runners, blocking code and tools."""


def test_only_the_listed_files_read_the_wall_clock() -> None:
    root = Path(meshinfer.__file__).parent
    found = {
        path.relative_to(root.parent).as_posix().removeprefix("meshinfer/")
        for path in (*root.rglob("*.py"), *(root.parent / "tests" / "tools").rglob("*.py"))
        if "_vendor" not in path.parts and READS_IT.search(path.read_text(encoding="utf-8"))
    }
    assert found == MAY_READ_IT.keys()


def test_the_agent_uses_only_trios_clock() -> None:
    packages = [Path(meshinfer.__file__).parent / package for package in USE_TRIOS_CLOCK]
    paths = [path for package in packages for path in package.rglob("*.py") if path.name not in WITHOUT_TRIO]
    assert len(paths) > 50
    assert [str(path) for path in paths if READS_ANOTHER.search(path.read_text(encoding="utf-8"))] == []
