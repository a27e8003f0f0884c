"""Installs the largest programs that the tests marked `ci` would otherwise install at their first use."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from tests.e2e import coding_agents
from tests.real_ollama import ollama_command, run_with_torch

if __name__ == "__main__":
    with ThreadPoolExecutor() as threads:
        jobs = [threads.submit(run_with_torch, "-c", ""), threads.submit(ollama_command)]
        jobs += [threads.submit(coding_agents.installed, agent) for agent in ("claude", "pi")]
    for job in jobs:
        job.result()
