"""Names of earlier releases: where each module, class and function is now.

    from meshinfer.mesh.edge import Edge        # works, and gives meshinfer.mesh.link_state.LinkState

`RENAMED` lists moved modules, and renamed classes and functions as `old.module:OldName`. `RENAMED_MEMBERS` lists the
renamed arguments of functions and the renamed attributes of classes. Both can lead to `meshinfer.retired`, whose
modules are imported only when an old name is used. Names are relative to `meshinfer`, except those in `meshinfer_testing`.
"""

from __future__ import annotations

import inspect
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial, reduce, wraps
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any, ClassVar

RENAMED = {
    # modules
    "mesh.link_estimate": "mesh.path_estimate",
    "base.beats": "base.ticks",
    "cli.news": "api.news",
    "base.looking": "base.polling",
    "engine.keeping": "retired.keeping",
    "mesh.changes": "mesh.change_signal",
    "mesh.edge": "mesh.link_state",
    "mesh.link_probe": "mesh.link_prober",
    "mesh.pace": "mesh.announcement_interval",
    "mesh.prober": "mesh.pinger",
    "mesh.waking": "mesh.after_suspend",
    "models.soundness": "models.formats.runnable",
    "pipeline.agent_link": "pipeline.agent_connection",
    "pipeline.doors": "pipeline.channels",
    "pipeline.head": "pipeline.first_stage",
    "pipeline.patience": "pipeline.step_timeout",
    "pipeline.progress": "pipeline.counters",
    "pipeline.tail": "pipeline.last_stage",
    "planning.choice": "planning.placement_search",
    "planning.explain": "planning.preview_texts",
    "planning.fill": "planning.cost_estimate",
    "planning.holders": "planning.stage_hosts",
    "planning.less_context": "planning.fitting_context",
    "planning.partition": "planning.balanced_cuts",
    "planning.quickest": "planning.fastest_cuts",
    "planning.search": "planning.fewest_nodes",
    "planning.terms": "planning.objective",
    "serving.acquaintance": "serving.placement.unseen_nodes",
    "serving.available_memory": "serving.machine.available_memory",
    "serving.battery": "serving.machine.battery",
    "serving.blocked_ways": "serving.seats.blocked_paths",
    "serving.calibration": "serving.machine.calibration",
    "serving.candidates": "serving.placement.next_placements",
    "serving.elected_planner": "serving.placement.planner_service",
    "serving.election": "serving.placement.election",
    "serving.epochs": "serving.seats.epochs",
    "serving.events": "serving.sessions.events",
    "serving.failures": "serving.placement.failed_runners",
    "serving.give_way": "serving.seats.probe_gate",
    "serving.held_runner": "serving.seats.held_runner",
    "serving.held_seat": "serving.seats.held_seat",
    "serving.machine": "serving.machine.facts",
    "serving.model_cards": "serving.model_files.cards",
    "serving.model_files": "serving.model_files.files",
    "serving.origin_links": "serving.sessions.runner_channels",
    "serving.origins": "serving.seats.vanished_origins",
    "serving.others_load": "serving.machine.other_programs",
    "serving.ports": "serving.this_node",
    "serving.placing": "serving.placement.planner_client",
    "serving.reach": "serving.reachability",
    "serving.runner_watch": "serving.seats.runner_progress",
    "serving.runners": "serving.seats.runner_process",
    "serving.seat_calls": "serving.placement.seat_calls",
    "serving.seat_channels": "serving.seats.channels",
    "serving.seat_news": "serving.seats.announcements",
    "serving.seat_runners": "serving.seats.runners",
    "serving.seat_service": "serving.seats.service",
    "serving.seats": "serving.seats.ledger",
    "serving.sessions": "serving.sessions.service",
    "serving.spares": "serving.seats.spare_runner",
    "serving.speed_book": "serving.machine.speed_book",
    "serving.speed_probe": "serving.machine.speed_probe",
    "serving.speed_process": "serving.machine.speed_process",
    "serving.text": "serving.text.model",
    "agent:LOAD_STEP": "serving.machine.other_programs:LOAD_STEP",
    "serving.text:MAX_FILE_BYTES": "serving.text.files:MAX_FILE_BYTES",
    "serving.text_answer": "serving.text.answer",
    "serving.text_bytes": "serving.text.detokeniser",
    "serving.text_library": "serving.text.library",
    "serving.text_stop": "serving.text.stop_strings",
    "serving.text_template": "serving.text.chat_template",
    "serving.view": "serving.instances",
    "testing.agent_room": "testing.agent_group",
    "testing.bad_channels": "testing.faulty_channels",
    "testing.bad_lines": "testing.faulty_connections",
    "testing.cast": "testing.roles",
    "testing.chaos_room": "testing.chaos_simulation",
    "testing.fake_places": "testing.fake_admission",
    "testing.proxied_lines": "testing.proxied_connections",
    "testing.rivals": "testing.other_planners",
    "transport.origin": "transport.origin_channel",
    "api.anthropic_conversation": "api.anthropic.conversation",
    "api.anthropic_request": "api.anthropic.request",
    "api.anthropic_response": "api.anthropic.response",
    "api.anthropic_tools": "api.anthropic.tools",
    "api.ollama_details": "api.ollama.details",
    "api.ollama_models": "api.ollama.models",
    "api.ollama_request": "api.ollama.request",
    "api.ollama_response": "api.ollama.response",
    "api.openai_chat": "api.openai.chat",
    "api.openai_completions": "api.openai.completions",
    "api.openai_fields": "api.openai.request",
    "api.openai_request": "api.openai.request",
    "api.openai_response": "api.openai.response",
    "api.openai_tools": "api.openai.tools",
    "api.guided_fields": "api.openai.request",
    "api.openai_responses": "api.openai.responses.request",
    "api.responses_items": "api.openai.responses.items",
    "api.responses_memory": "api.openai.responses.store",
    "api.responses_output": "api.openai.responses.output",
    "api.responses_tools": "api.openai.responses.tools",
    "api.placements": "api.admin.placements",
    "api.previews": "api.admin.previews",
    "api.events": "api.admin.events",
    "api.live_state": "api.admin.events",
    "api.health": "api.admin.health",
    "api.metrics": "api.admin.metrics",
    "api.fetching": "api.admin.models",
    "api.pulling": "api.admin.models",
    "api.unloading": "api.admin.unloading",
    "api.progress_lines": "api.response",
    "api.invitation": "api.admin.invitation",
    "api.recent_requests": "api.admin.recent_requests",
    "api.recent_warnings": "api.admin.recent_warnings",
    "api.node_names": "api.request_fields",
    "api.bench": "api.admin.bench",
    "api.control": "api.admin.instances",
    "api.control_schemas": "api.admin.schemas",
    "api.news": "api.admin.notices",
    "api.guard": "api.auth",
    "api.origins": "api.cors",
    "api.connections": "api.server",
    "api.answer": "api.response",
    "api.openapi": "api.spec.openapi",
    "api.describing": "api.spec.openapi",
    "api.description": "api.spec.endpoints",
    "api.schemas": "api.spec.openapi",
    "api.generated_schemas": "api.spec.generation_schemas",
    "mesh.link_plan": "mesh.links.probe_plan",
    "mesh.link_prober": "mesh.links.prober",
    "mesh.link_state": "mesh.links.state",
    "mesh.far_links": "mesh.links.far_links",
    "mesh.path_estimate": "mesh.links.path_estimate",
    "mesh.probe_budget": "mesh.links.probe_plan",
    "mesh.probe_channels": "mesh.links.probe_offers",
    "mesh.probe_offers": "mesh.links.probe_offers",
    "mesh.coordinates": "mesh.links.coordinates",
    "mesh.own_coordinate": "mesh.links.coordinates",
    "planning.sums": "planning.all_reduce",
    "pipeline.first_stage": "pipeline.scheduler",
    "pipeline.resuming": "pipeline.resume",
    "pipeline.drafting": "pipeline.speculative",
    "pipeline.rank_exchange": "pipeline.all_reduce",
    "pipeline.mlx_sums": "engine.mlx.all_reduce",
    "engine.activations": "engine.mlx.activations",
    "engine.block_layers": "engine.mlx.gguf.layers",
    "engine.buffers": "engine.mlx.buffers",
    "engine.cache_table": "engine.mlx.kv_cache",
    "engine.captured_steps": "engine.mlx.captured_steps",
    "engine.describe": "engine.mlx.describe",
    "engine.draft_model": "engine.mlx.draft_model",
    "engine.gguf": "engine.mlx.gguf.convert",
    "engine.gguf_architectures": "engine.mlx.gguf.architectures",
    "engine.gguf_blocks": "engine.mlx.gguf.blocks",
    "engine.gguf_tensors": "engine.mlx.gguf.tensors",
    "engine.gguf_tokenizer": "engine.mlx.gguf.tokenizer",
    "engine.graph": "engine.mlx.graph",
    "engine.headers": "engine.mlx.headers",
    "engine.loader": "engine.mlx.loader",
    "engine.memory": "engine.mlx.memory",
    "engine.memory_trial": "engine.mlx.memory_trial",
    "engine.mlx_groups": "engine.mlx.groups",
    "engine.next_step": "engine.mlx.next_step",
    "engine.platform": "engine.mlx.platform",
    "engine.repeat": "engine.mlx.repeat",
    "engine.replay_log": "pipeline.replay_log",
    "engine.sampling": "engine.mlx.sampling",
    "engine.slow_tokenizer": "engine.mlx.slow_tokenizer",
    "engine.speed": "engine.mlx.speed",
    "engine.stage": "engine.mlx.stage",
    "engine.stepping": "engine.mlx.stepping",
    "engine.structure": "engine.mlx.structure",
    "engine.tensor_group": "engine.mlx.tensor_group",
    "engine.tensor_uses": "engine.mlx.tensor_uses",
    "engine.cpu.check": "engine.mlx.cpu.check",
    "engine.cpu": "engine.mlx.cpu",
    "engine.cpu.float32": "engine.mlx.cpu.float32",
    "engine.cpu.library": "engine.mlx.cpu.library",
    "engine.cpu.captured_graph": "engine.mlx.cpu.captured_graph",
    "engine.cpu.build": "engine.mlx.cpu.build",
    "serving.text.loading_ahead": "serving.tokenizer_preload",
    "serving.text.answer": "text.completion",
    "serving.text.model": "text.model",
    "serving.text.stop_strings": "text.stop_strings",
    "serving.text.own_formats": "text.tool_calls.own_formats",
    "serving.text.side": "text.interface",
    "serving.text.mlx_lm_files": "text.mlx_lm_files",
    "serving.text.call_parsing": "text.tool_calls.parser",
    "serving.text.tokenizer_files": "text.tokenizer",
    "serving.text.channel_parts": "text.harmony",
    "serving.text.linked_calls": "text.tool_calls.rendering",
    "serving.text.prompt_process": "text.prompt_process",
    "serving.text.tool_turns": "text.tool_calls.rendering",
    "serving.text.chat_template": "text.chat_template",
    "serving.text.marked_parts": "text.reasoning",
    "serving.text.grammar_process": "text.grammar.process",
    "serving.text.text_process": "text.text_process",
    "serving.text.template_files": "text.files",
    "serving.text.library": "text.library",
    "serving.text.files": "text.files",
    "serving.text.call_grammar": "text.tool_calls.grammar",
    "serving.text.lark": "text.grammar.compiler",
    "serving.text.grammar": "text.grammar.compiler",
    "serving.text.answer_grammar": "text.grammar.response",
    "serving.text.answer_parts": "text.reasoning",
    "serving.text.word_finder": "text.chat_template",
    "serving.text.call_format": "text.tool_calls.formats",
    "serving.text.encoding": "text.encoding",
    "serving.text.detokeniser": "text.detokenizer",
    "serving.text.conversation": "text.conversation",
    "serving.text.json_schema": "text.grammar.compiler",
    "serving.requests": "wire.requests",
    "engine.batching": "pipeline.batching",
    "engine.session_caches": "pipeline.prefix_cache",
    "engine.prompt_lookup": "pipeline.prompt_lookup",
    "pipeline.ring_hop": "engine.mlx.ring_hop",
    "base.files": "system.files",
    "base.control_groups": "system.control_groups",
    "base.allocator": "system.memory",
    "base.process_memory": "system.memory",
    "serving.machine.available_memory": "system.memory",
    "base.usable_cores": "system.cpu",
    "base.waited_for_cores": "system.cpu",
    "base.time_slices": "system.priority",
    "base.suspension": "system.power",
    "serving.machine.battery": "system.power",
    "cli.interrupts": "system.signals",
    "api.disconnecting": "api.response",
    "api.json_response": "api.response",
    "api.turns": "api.server",
    "api.in_flight": "api.generation",
    "api.token_logprobs": "api.dialect",
    "api.exact_prompt": "api.prompts",
    "cli.hints": "cli.terminal",
    "cli.other_words": "cli.app",
    "cli.plain_help": "cli.options",
    "cli.coding_agents": "cli.launch",
    "cli.piped_text": "cli.chat",
    "cli.service_files": "system.services",
    "cli.doctor.power": "system.power",
    "api.answer_grammars": "api.structured_output",
    "api.paths": "api.routing",
    "cli.asked_agent": "cli.agent_lookup",
    "cli.completion": "cli.shell_completion",
    "cli.membership": "cli.join",
    "cli.transfers": "cli.progress",
    "cli.bench.comparing": "cli.bench.report",
    "cli.bench.predicting": "cli.bench.measuring",
    "cli.bench.sides": "cli.bench.placing",
    "serving.machine.mlx_channels": "serving.machine.facts",
    "models.engine_process": "models.engine_jobs",
    "models.watched_process": "system.processes",
    "planning.pair_prices": "planning.orders",
    "planning.fitting_context": "planning.pool_sizes",
    "mesh.announcement_interval": "mesh.announcement",
    "mesh.after_suspend": "mesh.membership_driver",
    "mesh.discovery_schedule": "mesh.discovery",
    "serving.seats.vanished_origins": "serving.seats.held_runner",
    "serving.seats.seat_effects": "serving.seats.ledger",
    "serving.seats.announcements": "serving.seats.service",
    "serving.placement.hand_overs": "serving.placement.repairs",
    "serving.sessions.warm_instances": "serving.placement.instance_choice",
    "serving.sessions.token_log": "serving.sessions.attempts",
    "models.json_file": "models.formats.config",
    "models.context": "models.formats.config",
    "models.gguf_header": "models.formats.gguf",
    "models.gguf_parts": "models.formats.gguf",
    "models.tensors": "models.formats.safetensors",
    "models.filenames": "models.formats.filenames",
    "models.weight_files": "models.formats.weight_files",
    "models.runnable": "models.formats.runnable",
    "models.own_code": "models.formats.own_code",
    "models.transfer_meter": "models.progress",
    "models.download_rate": "models.progress",
    "models.shared_files": "models.stored_pieces",
    "models.stored_ranges": "models.stored_pieces",
    "models.download": "models.sources.http_download",
    "models.hub_address": "models.sources.hub_address",
    "models.sources.peer": "models.transfer.whole_files",
    "models.text_cache": "models.transfer.whole_files",
    "serving.model_files.piece_exchange": "models.transfer.exchange",
    "serving.model_files.piece_fetch": "models.transfer.exchange",
    "serving.model_files.piece_download": "models.transfer.download",
    "serving.model_files.piece_queue": "models.transfer.piece_queue",
    "serving.model_files.piece_hub": "models.transfer.hub_sender",
    "serving.model_files.piece_files": "models.transfer.download",
    "serving.model_files.right_of_way": "models.transfer.throttling",
    "serving.model_files.piece_process": "models.transfer.process",
    "serving.model_files.piece_worker": "models.transfer.process",
    "serving.model_files.piece_messages": "models.transfer.process",
    "serving.model_files.remote_pulls": "serving.model_files.pulls",
    "serving.model_files.shares": "serving.model_files.spreading",
    "testing.agent_faults": "meshinfer_testing.real_agents.agent_faults",
    "testing.agent_group": "meshinfer_testing.real_agents.agent_group",
    "testing.agent_witness": "meshinfer_testing.real_agents.agent_witness",
    "testing.chaos_agents": "meshinfer_testing.real_agents.chaos_agents",
    "testing.fault_proxy": "meshinfer_testing.real_agents.fault_proxy",
    "testing.faulty_channels": "meshinfer_testing.real_agents.faulty_channels",
    "testing.faulty_connections": "meshinfer_testing.real_agents.faulty_connections",
    "testing.loop_pauses": "meshinfer_testing.real_agents.loop_pauses",
    "testing.machine_faults": "meshinfer_testing.real_agents.machine_faults",
    "testing.machines": "meshinfer_testing.real_agents.machines",
    "testing.neighbours": "meshinfer_testing.real_agents.neighbours",
    "testing.proxied_connections": "meshinfer_testing.real_agents.proxied_connections",
    "testing.repair_story": "meshinfer_testing.real_agents.repair_story",
    "testing.stream_client": "meshinfer_testing.real_agents.stream_client",
    "testing.chaos": "meshinfer_testing.chaos",
    "testing.chaos_simulation": "meshinfer_testing.chaos_simulation",
    "testing.roles": "meshinfer_testing.roles",
    "testing.failing_stages": "meshinfer_testing.failing_stages",
    "testing.backend": "meshinfer_testing.backend",
    "testing.text": "meshinfer_testing.text",
    "testing.hub_server": "meshinfer_testing.hub_server",
    "testing.large_model": "meshinfer_testing.large_model",
    "testing.small_model": "meshinfer_testing.small_model",
    "testing.tiny_model": "meshinfer_testing.tiny_model",
    "models.pull_notes": "models.progress",
    "serving.model_files.transfers": "serving.model_files.pulls",
    "serving.model_files.spare_copies": "serving.model_files.files",
    "planning.disk_space": "planning.unused_nodes",
    "planning.drafts": "planning.model_card",
    "mesh.self_doubt": "mesh.membership",
    "mesh.build_version": "mesh.own_card",
    "topology.coordinate": "topology.link",
    "serving.placement.unseen_nodes": "serving.instances",
    # classes and functions
    "testing.chaos:ObservedAnswer": "testing.guarantees:ObservedAnswer",
    "testing.chaos:Reading": "testing.guarantees:Reading",
    "testing.chaos:FILES_SLACK": "testing.guarantees:FILES_SLACK",
    "testing.chaos:RUNNER_FILES_SLACK": "testing.guarantees:RUNNER_FILES_SLACK",
    "testing.chaos:TYPED": "testing.guarantees:TYPED",
    "testing.chaos:answer_violations": "testing.guarantees:answer_violations",
    "testing.chaos:trace_violations": "testing.guarantees:trace_violations",
    "testing.chaos:agreement_violations": "testing.guarantees:agreement_violations",
    "testing.chaos:rest_violations": "testing.guarantees:rest_violations",
    "testing.chaos:percentile": "testing.guarantees:percentile",
    "testing.chaos_simulation:REST_SECONDS": "testing.witness:REST_SECONDS",
    "testing.chaos_simulation:MEET_SECONDS": "testing.witness:MEET_SECONDS",
    "testing.chaos_simulation:NODE_BYTES": "testing.witness:NODE_BYTES",
    "testing.chaos_simulation:SPEED": "testing.witness:SPEED",
    "testing.chaos_simulation:replays": "testing.witness:replays",
    "testing.chaos_simulation:StepWitness": "testing.witness:StepWitness",
    "testing.chaos_simulation:come_to_rest": "testing.witness:come_to_rest",
    "testing.chaos_simulation:meet": "testing.witness:meet",
    "testing.chaos_simulation:read_node": "testing.witness:read_node",
    "testing.large_model:Tensors": "testing.random_model:Tensors",
    "base.threads:end_with_a_starved_thread": "base.threads:exit_on_thread_resource_error",
    "models.sources.peer:CHUNK_BYTES": "models.transfer.chunks:CHUNK_BYTES",
    "models.sources.peer:ReadChunk": "models.transfer.chunks:ReadChunk",
    "serving.model_files.files:CHUNK_CALL_SECONDS": "models.transfer.chunks:CHUNK_CALL_SECONDS",
    "models.engine_process:SECRET_VARIABLES": "system.processes:SECRET_VARIABLES",
    "models.sources:SharingSource": "models.sources.choice:SharingSource",
    "models.sources:Source": "models.sources.choice:Source",
    "models.parts:PieceVerifier": "retired.model_files:PieceVerifier",
    "models.parts:StoredPieces": "models.stored_pieces:StoredPieces",
    "models.parts:is_intact": "models.stored_pieces:is_intact",
    "models.parts:read_piece": "models.stored_pieces:read_piece",
    "models.engine_process:engine_options": "system.processes:child_options",
    "models.engine_process:without_secrets": "system.processes:without_secrets",
    "serving.model_files.piece_messages:receive": "retired.processes:receive",
    "serving.model_files.piece_messages:send": "retired.processes:send",
    "pipeline.seat_loop:REHEARSED_TOKENS": "pipeline.seat_loop:WARM_UP_TOKENS",
    "serving.candidates:answers": "serving.placement.next_placements:satisfies",
    "serving.elected_planner:LOOK_SECONDS": "serving.placement.planner_service:RESUME_POLL_SECONDS",
    "serving.elected_planner:EPOCH_TRIES": "serving.placement.planner_service:MAX_PLANNINGS",
    "serving.elected_planner:OUTRUN_TRIES": "serving.placement.planner_service:MAX_PLANNINGS",
    "serving.elected_planner:PLANNINGS": "serving.placement.planner_service:MAX_PLANNINGS",
    "serving.placing:PLACING_TRIES": "serving.sessions.attempts:PLACING_TRIES",
    "serving.sessions:FAILING_SECONDS": "serving.sessions.attempts:FAILING_SECONDS",
    "serving.sessions:LESS_ROOM_SECONDS": "retired.sessions:LESS_ROOM_SECONDS",
    "pipeline.first_stage:CHUNK_SHARE": "pipeline.chunk_size:CHUNK_SHARE",
    "pipeline.first_stage:MIN_CHUNK_TOKENS": "pipeline.chunk_size:MIN_CHUNK_TOKENS",
    "serving.sessions.attempts:LESS_ROOM_SECONDS": "retired.sessions:LESS_ROOM_SECONDS",
    "serving.sessions:LOOK_SECONDS": "serving.sessions.answering:SILENCE_POLL_SECONDS",
    "serving.sessions:MAX_FAILURES": "serving.sessions.attempts:MAX_FAILURES",
    "serving.sessions:NO_ROOM_SECONDS": "serving.sessions.attempts:NO_ROOM_SECONDS",
    "serving.sessions:RETRY_SECONDS": "serving.sessions.attempts:RETRY_SECONDS",
    "serving.sessions:SIGN_SECONDS": "serving.sessions.attempts:KEEP_ALIVE_SECONDS",
    "serving.sessions:SILENCE_SECONDS": "serving.sessions.answering:SILENCE_SECONDS",
    "serving.sessions:TokenLog": "retired.sessions:TokenLogWithReservation",
    "serving.sessions.token_log:TokenLog": "retired.sessions:TokenLogWithReservation",
    "serving.runner_watch:SLOWEST_REHEARSED_BYTES_PER_SECOND": (
        "serving.seats.runner_progress:SLOWEST_WARM_UP_BYTES_PER_SECOND"
    ),
    "serving.reach:dialled_in_vain": "serving.reachability:report_unanswered_dial",
    "serving.runner_watch:LOADING_SHARE": "serving.seats.runner_progress:LOADING_FACTOR",
    "serving.runner_watch:OVERDUE_SHARE": "serving.seats.runner_progress:OVERDUE_FACTOR",
    "serving.runner_watch:RunnerWatch": "serving.seats.runner_progress:RunnerProgress",
    "api.app:Address": "api.app:ApiAddress",
    "api.generation:reserved_context": "retired.api:reserved_context",
    "api.ollama_models:CARD_SECONDS": "api.models:CARD_SECONDS",
    "api.openai_request:MAX_BIASES": "api.sampling_options:MAX_BIASES",
    "api.generation:Prepared": "api.generation:PreparedSessions",
    "api.answer:InFlight": "api.generation:InFlight",
    "api.control:prediction_to_json": "api.previews:prediction_to_json",
    "api.openai_chat:MAX_CHOICES": "api.openai_request:MAX_CHOICES",
    "api.openai_chat:MAX_STOPS": "api.request_fields:MAX_STOPS",
    "api.openai_chat:IGNORED": "api.openai_fields:IGNORED",
    "api.openai_chat:NOT_SERVED": "api.openai_fields:NOT_SERVED",
    "serving.ports:Ports": "serving.this_node:ThisNode",
    "api.dialect:Ask": "api.dialect:GenerationInput",
    "api.dialect:Happening": "api.dialect:GenerationEvent",
    "api.dialect:Piece": "api.dialect:TextPiece",
    "cli.service_files:carried": "cli.service:carried",
    "cli.doctor.power:sleep": "cli.doctor.machine:sleep",
    "mesh.responder:explain": "system.local_network:explain_dropped_multicast",
    "cli.bench.comparing:to_json": "cli.bench.report:comparison_to_json",
    "cli.bench.predicting:figures_of": "cli.bench.measuring:predicted_figures",
    "base.beats:begin_beats": "base.ticks:begin_ticks",
    "base.beats:next_beat": "base.ticks:next_tick",
    "base.beats:sleep_to_beat": "base.ticks:sleep_to_tick",
    "base.looking:until": "base.polling:wait_until",
    "engine.blas:cache_directory": "engine.cpu.build:cache_directory",
    "engine.blas:use_openblas": "retired.cpu_kernels:use_openblas",
    "engine.batching:Batcher": "retired.batching:Batcher",
    "engine.batching:MicroBatches": "retired.batching:RotatingMicroBatches",
    "engine.structure:ArraySpec": "wire.frames:TensorSpec",
    "engine.loader:Progress": "engine.loader:LoadObserver",
    "engine.loader:Seat": "engine.loader:LoadedSeat",
    "engine.replay_log:Rows": "engine.replay_log:StepOutputs",
    "engine.replay_log:StepOutputs": "retired.replay_log:StepOutputs",
    "engine.sampling:Draw": "engine.sampling:SampleInput",
    "engine.sampling:Drawn": "engine.sampling:Sample",
    "engine.sampling:draw_key": "engine.sampling:random_key",
    "engine.sampling:draw_tokens": "engine.sampling:sample_tokens",
    "engine.sampling:remembers": "engine.sampling:needs_history",
    "engine.unpacking": "retired.cpu_kernels",
    "engine.batching:CacheHandle": "retired.cache_handles:LoggingHandle",
    "planning.explain:reasons": "retired.first_calls:reasons",
    "serving.speed_probe:node_probe": "retired.first_calls:node_probe",
    "testing.chaos:kept_violations": "retired.first_calls:kept_violations",
    "mesh.changes:Changes": "mesh.change_signal:ChangeSignal",
    "mesh.discovery:RESOLVE_MILLISECONDS": "mesh.responder:RESOLVE_MILLISECONDS",
    "mesh.discovery:SERVICE": "mesh.responder:SERVICE",
    "mesh.edge:Edge": "mesh.link_state:LinkState",
    "mesh.edge:Ends": "mesh.link_state:LinkInputs",
    "mesh.edge:News": "mesh.link_state:LinkChange",
    "mesh.edge:Said": "mesh.link_state:AnnouncedFigures",
    "mesh.membership:Timing": "mesh.membership:FailureTimeouts",
    "mesh.pace:Pace": "mesh.announcement_interval:AnnouncementInterval",
    "mesh.prober:LinkEstimate": "mesh.pinger:PingEstimate",
    "mesh.prober:Prober": "mesh.pinger:Pinger",
    "mesh.prober:ProberStatistics": "mesh.pinger:PingerStatistics",
    "mesh.prober:Turns": "mesh.pinger:PingSchedule",
    "mesh.view:Order": "mesh.view:CardVersion",
    "mesh.waking:WAKING_SECONDS": "mesh.after_suspend:RESUMING_SECONDS",
    "mesh.waking:Waking": "mesh.after_suspend:Resuming",
    "models.progress:Watch": "models.progress:ProgressObserver",
    "models.store:Staging": "models.store:PartialModel",
    "pipeline.agent_link:AgentLink": "pipeline.agent_connection:AgentConnection",
    "pipeline.doors:Doors": "pipeline.channels:Channels",
    "pipeline.head:Head": "pipeline.first_stage:FirstStage",
    "pipeline.head:MAX_RETURNING": "pipeline.waiting_sessions:MAX_WAITING_RESUMED",
    "pipeline.head:MAX_WAITING": "pipeline.waiting_sessions:MAX_WAITING",
    "pipeline.patience:Patience": "pipeline.step_timeout:StepTimeout",
    "pipeline.progress:Progress": "pipeline.counters:RunnerCounters",
    "pipeline.resuming:Piece": "pipeline.resuming:ResumeStep",
    "pipeline.resuming:plan_return": "pipeline.resuming:plan_resuming",
    "pipeline.resuming:Return": "pipeline.resuming:ResumePlan",
    "pipeline.tail:Tail": "pipeline.last_stage:LastStage",
    "planning.choice:EVERY_ORDER_HOLDERS": "planning.placement_search:EVERY_ORDER_HOSTS",
    "planning.choice:Choice": "planning.placement_search:Pipeline",
    "planning.objective:Node": "planning.objective:NodeKey",
    "pipeline.completing:Completion": "pipeline.completing:CacheBackfill",
    "planning.cost:Prediction": "planning.cost:PlacementTimes",
    "planning.cost:Stage": "planning.cost:StageSpeed",
    "planning.explain:build_runs_only": "retired.planning:build_runs_only",
    "planning.explain:grouped": "retired.planning:grouped",
    "planning.fill:Fill": "planning.cost_estimate:CostEstimator",
    "planning.fill:Filled": "planning.cost_estimate:CostEstimate",
    "planning.holders:Candidate": "planning.stage_hosts:NodeTraits",
    "planning.holders:Holder": "planning.stage_hosts:StageHost",
    "planning.holders:Holders": "planning.stage_hosts:StageHosts",
    "planning.holders:best_ring": "planning.stage_hosts:rank_order",
    "planning.hops:cycle_hops": "retired.planning:cycle_hops",
    "serving.placement.next_placements:without": "retired.planning:without",
    "planning.cost:tokens_per_second": "retired.planning:tokens_per_second",
    "planning.hops:hop_nanoseconds": "planning.pipelines:hop_nanoseconds",
    "planning.holders:slowest_of_ring": "planning.stage_hosts:slowest_between",
    "planning.memory:Room": "planning.memory:NodeCapacity",
    "planning.orders:LEAST_PRICES": "planning.orders:LEAST_MOVES",
    "planning.orders:MOST_PRICES": "planning.orders:MOST_MOVES",
    "planning.orders:PRICED_BLOCKS": "planning.orders:CUT_BLOCKS",
    "planning.orders:Orders": "planning.orders:OrderSearch",
    "planning.planner:FETCH_PRICE": "planning.pipelines:FETCH_PRICE",
    "planning.planner:LONG_PIPELINE_PLANS": "planning.pipelines:LONG_PIPELINE_PLANS",
    "planning.planner:MAX_DECLINED": "planning.unused_nodes:MAX_DECLINED",
    "planning.planner:PLACES_TRIED": "planning.unused_nodes:PLACES_TRIED",
    "planning.repair:MAX_TORN": "planning.repair:MAX_SEAT_SETS",
    "planning.repair:broken_channels": "planning.repair:broken_hops",
    "planning.repair:crosses": "planning.repair:uses_any",
    "planning.rows:NEVER": "planning.rows:IMPOSSIBLE",
    "planning.terms:Terms": "planning.objective:ObjectiveTerms",
    "planning.terms:way": "planning.objective:slowest_link_pair",
    "retired:LESS_ROOM_SECONDS": "retired.sessions:LESS_ROOM_SECONDS",
    "retired:UNPACK_FROM_ROWS": "retired.cpu_kernels:UNPACK_FROM_ROWS",
    "retired:build_runs_only": "retired.planning:build_runs_only",
    "retired:cycle_hops": "retired.planning:cycle_hops",
    "retired:grouped": "retired.planning:grouped",
    "retired:unpack_for_many_rows": "retired.cpu_kernels:unpack_for_many_rows",
    "retired:use_openblas": "retired.cpu_kernels:use_openblas",
    "serving.acquaintance:Acquaintance": "serving.placement.unseen_nodes:UnseenNodes",
    "serving.blocked_ways:MAX_WAYS": "serving.seats.blocked_paths:MAX_PATHS",
    "serving.blocked_ways:BlockedWays": "serving.seats.blocked_paths:BlockedPaths",
    "serving.blocked_ways:FIRST_SECONDS": "serving.seats.blocked_paths:BLOCKED_SECONDS",
    "serving.blocked_ways:MOST_SECONDS": "serving.seats.blocked_paths:BLOCKED_SECONDS",
    "serving.blocked_ways:REMEMBERED_SECONDS": "serving.seats.blocked_paths:BLOCKED_SECONDS",
    "planning.partition:boundaries": "planning.cut_points:boundaries",
    "planning.partition:furthest": "planning.cut_points:furthest",
    "serving.candidates:CandidateSource": "serving.placement.next_placements:NextPlacements",
    "serving.elected_planner:ElectedPlanner": "serving.placement.planner_service:PlannerService",
    "serving.failures:Failures": "serving.placement.failed_runners:FailedRunners",
    "serving.failures:Rest": "serving.placement.failed_runners:BackOff",
    "serving.held_seat:dialled_by": "topology.seat_channels:dialled_by",
    "serving.seat_runners:WORD_SECONDS": "serving.seats.runners:LISTEN_SECONDS",
    "serving.give_way:GiveWay": "serving.seats.probe_gate:ProbeGate",
    "serving.origin_links:Heard": "serving.sessions.runner_channels:ReceivedRecord",
    "serving.origin_links:LinkKey": "serving.sessions.runner_channels:InstanceKey",
    "serving.origin_links:OriginLink": "serving.sessions.runner_channels:InstanceChannels",
    "serving.origin_links:OriginLinks": "serving.sessions.runner_channels:RunnerChannels",
    "serving.origins:Origins": "serving.seats.vanished_origins:VanishedOrigins",
    "serving.placing:Begun": "serving.placement.instance_choice:Begun",
    "serving.placing:HAND_OVER_SECONDS": "serving.placement.hand_overs:HAND_OVER_SECONDS",
    "serving.placing:LEAVERS_SECONDS": "serving.placement.hand_overs:LEAVERS_SECONDS",
    "serving.placing:REPAIR_SECONDS": "serving.placement.repairs:REPAIR_SECONDS",
    "serving.placing:REPAIRS_AT_ONCE": "serving.placement.repairs:REPAIRS_AT_ONCE",
    "serving.placing:Placer": "serving.placement.planner_client:PlannerClient",
    "serving.seat_news:SeatNews": "serving.seats.announcements:SeatAnnouncements",
    "serving.seats:StopRunner": "serving.seats.seat_effects:EndRunner",
    "serving.spares:Spares": "serving.seats.spare_runner:SpareRunner",
    "testing.agent_room:AgentRoom": "testing.agent_group:AgentGroup",
    "testing.agent_room:RoomError": "testing.agent_group:AgentGroupError",
    "testing.agent_room:agent_room": "testing.agent_group:agent_group",
    "testing.agent_witness:Witness": "testing.agent_witness:AgentWitness",
    "testing.bad_channels:BadChannels": "testing.faulty_channels:FaultyChannels",
    "testing.bad_lines:BadLines": "testing.faulty_connections:FaultyConnections",
    "testing.cast:Cast": "testing.roles:Roles",
    "testing.chaos:Answer": "testing.chaos:ObservedAnswer",
    "testing.chaos_agents:KEPT_SECONDS": "testing.chaos_agents:REST_SECONDS",
    "testing.chaos_room:Witness": "testing.chaos_simulation:StepWitness",
    "testing.engine:KEPT_SECONDS": "testing.engine:PATIENCE_SECONDS",
    "testing.engine:REHEARSED_TOKENS": "testing.engine:WARM_UP_TOKENS",
    "testing.failing_stages:Pace": "testing.failing_stages:AnswerPace",
    "testing.fake_places:FakePlaces": "testing.fake_admission:FakeAdmission",
    "testing.neighbours:Round": "testing.neighbours:DisturbanceRound",
    "testing.neighbours:Summary": "testing.neighbours:DisturbanceSummary",
    "testing.probes:SimProbeDoor": "testing.probes:SimProbeListener",
    "testing.proxied_lines:Line": "testing.proxied_connections:ProxiedConnection",
    "testing.proxied_lines:Lines": "testing.proxied_connections:ProxiedConnections",
    "testing.rivals:Outcome": "testing.other_planners:PlannerOutcome",
    "transport.base:MAX_CALL_BYTES": "wire.codec:MAX_MESSAGE_BYTES",
    "transport.libp2p.transport:COPIES_TOLD": "mesh.key_copies:ADDRESSES_TRIED",
    "transport.libp2p.connections:Link": "transport.libp2p.connections:MemberConnection",
    "transport.membership_proof:Channel": "transport.membership_proof:EncryptedStream",
    "transport.membership_proof:EncryptedStream": "transport.calls:Stream",
    "transport.mesh_key:Membership": "transport.mesh_key:OwnMesh",
    "transport.probe_channel:Measured": "transport.probe_channel:LinkMeasurement",
    "transport.probe_channel:ProbeDoor": "transport.probe_channel:ProbeListener",
}
"""Old name: new name, both below `meshinfer`."""

OTHER_CALLS = "()"
"""In `RENAMED_MEMBERS`, in place of an old name: the calls that do not fit today's signature."""
_THIS_NODE = {"ports": "this_node"}
_ARITHMETIC = {"computes_float32": "arithmetic"}
RENAMED_MEMBERS = {
    # arguments of functions and methods
    "api.generation:seed_for": {"choice": "answer"},
    "api.generation:session_id_for": {"choice": "answer"},
    "api.admin.previews:prediction_to_json": {"told": "prediction"},
    "cli.plan:doubts": {"told": "prediction"},
    "cli.plan:figures": {"told": "prediction"},
    "cli.plan:hops_table": {"told": "prediction"},
    "cli.plan:stages_table": {"told": "prediction"},
    "engine.mlx.sampling:sample_tokens": {"draws": "inputs"},
    "mesh.view:View.live": {"doubted": "dead_since"},
    "planning.balanced_cuts:balanced_cuts": {"rooms": "capacities"},
    "planning.cut_points:furthest": {"room": "capacity"},
    "planning.stage_hosts:StageHosts.capacity": {"candidate": "traits"},
    "planning.stage_hosts:StageHosts.group": {"ring": "ranks"},
    "planning.stage_hosts:StageHosts.node": {"candidate": "traits"},
    "planning.fastest_cuts:cuts_near": {"holders": "hosts"},
    "planning.fastest_cuts:quickest_cuts": {"holders": "hosts"},
    "planning.fastest_cuts:with_headroom": {"holders": "hosts"},
    "planning.memory:RangeNeeds.of": _ARITHMETIC,
    "planning.memory:activation_bytes": _ARITHMETIC,
    "planning.memory:cache_bytes": _ARITHMETIC,
    "planning.model_card:ModelCard.cache_bytes": _ARITHMETIC,
    "planning.model_card:ModelCard.weight_bytes": _ARITHMETIC,
    "planning.model_card:TensorBytes.resident": _ARITHMETIC,
    "planning.stage_hosts:StageHosts.work": _ARITHMETIC,
    "planning.work:layer_work": _ARITHMETIC,
    "planning.work:model_work": _ARITHMETIC,
    "serving.machine.speed_book:wanted_kinds": _ARITHMETIC,
    "serving.machine.speed_probe:step_seconds": _ARITHMETIC,
    "topology.speed:engine_kind": _ARITHMETIC,
    "planning.preview_texts:reasons": {"too_tight": "too_small"},
    "planning.rows:alone": {"holder": "host"},
    "planning.rows:first_row": {"holder": "host"},
    "planning.rows:grow": {"holder": "host"},
    "planning.rows:last_row": {"holder": "host"},
    "serving.machine.speed_probe:node_probe": _THIS_NODE,
    "serving.seats.runner_progress:RunnerProgress.is_overdue": {"share": "factor"},
    "serving.seats.runner_progress:RunnerProgress.is_silent": {"share": "factor"},
    "serving.seats.runner_progress:RunnerProgress.is_stuck": {"share": "factor"},
    "serving.reachability:report_unanswered_dial": _THIS_NODE,
    "serving.reachability:while_within_reach": _THIS_NODE,
    "serving.reachability:within_reach": _THIS_NODE,
    "serving.service:Serving.of": _THIS_NODE,
    "serving.sessions.runner_channels:InstanceChannels.run": _THIS_NODE,
    "mesh.announcement:AnnouncementInterval.announced": {"said": "card"},
    "pipeline.stage:PipelineStage.set_stage": {"seat": "index", "seats": "count"},
    "mesh.links.state:LinkState.set_inputs": {"ends": "inputs"},
    # attributes of classes, and arguments of their constructors
    "pipeline.replay_log:ReplayLog": {"read": "retired.replay_log:read"},
    "engine.mlx.stage:Stage": {"rehearse": "warm_up"},
    "engine.mlx.draft_model:DraftModel": {"guess": "propose", "read": "prefill", "unread": "uncached"},
    "wire.steps:StepControl": {"has_guesses": "has_draft_tokens"},
    "engine.mlx.stepping:Stepper": {
        "rehearse": "warm_up",
        "take_place": "set_stage",
        "tolerates_padding": "retired.batching:tolerates_padding",
    },
    "pipeline.agent_connection:AgentConnection": {"beat": "start_heartbeats"},
    "pipeline.resume:ResumePlan": {"pieces": "steps"},
    "mesh.connector:Connector": {"look_again": "reconsider"},
    "mesh.gossip:Gossip": {"ask": "pull_soon", "link_told": "announce_links_soon", "wake": "announce_soon"},
    "mesh.links.prober:LinkProber": {"complete": "with_figures"},
    "mesh.links.state:LinkState": {
        "arrival_told_at": "arrival_reported_at",
        "complete": "with_figures",
        "decided": "peer_chose",
        "ends": "inputs",
        "follow": "update_announced",
        "lies_between": "set_inputs",
        "said": "announced",
        "told": "reported",
        "told_at": "reported_at",
        "told_host": "reported_host",
    },
    "mesh.live_topology:LiveTopology": {"note": "input_changed"},
    "mesh.links.coordinates:OwnCoordinate": {"look": "update"},
    "mesh.links.path_estimate:Health": {"look": "update"},
    "mesh.links.path_estimate:Path": {"carried": "add_bandwidth"},
    "mesh.announcement:AnnouncementInterval": {"said": "card", "stir": "unsettle", "told": "announced"},
    "serving.seats.service:SeatAnnouncements": {"told": "announced"},
    "serving.seats.held_runner:VanishedOrigins": {"came": "asked"},
    "mesh.links.prober:LinkProberStatistics": {"edges": "links"},
    "mesh.membership:Membership": {"vouched": "alive_or_suspect"},
    "mesh.mesh:Mesh": {"is_waking": "is_resuming"},
    "mesh.membership_driver:MembershipDriver": {"is_waking": "is_resuming"},
    "planning.cost:PlacementTimes": {"house_seconds": "all_requests_seconds"},
    "planning.cost_estimate:CostEstimator": {"holders": "hosts"},
    "planning.orders:Order": {"holders": "hosts"},
    "planning.orders:OrderSearch": {
        "holders": "hosts",
        "found": "on_better",
        "price": "least_cost",
    },
    "planning.problem:Problem": {"candidate": "traits", "holder": "host", "room": "capacity"},
    "planning.stage_hosts:NodeTraits": _ARITHMETIC,
    "planning.stage_hosts:StageHosts": {"room": "capacity"},
    "serving.machine.speed_probe:ProbePorts": _ARITHMETIC,
    "meshinfer_testing.real_agents.agent_faults:AgentFaults": {"room": "group"},
    "meshinfer_testing.real_agents.agent_witness:AgentWitness": {"room": "group"},
    "meshinfer_testing.real_agents.agent_witness:idle_cpu": {"room": "group"},
    "meshinfer_testing.real_agents.chaos_agents:AgentChaos": {"room": "group"},
    "meshinfer_testing.real_agents.neighbours:play": {"room": "group"},
    "testing.other_planners:PlannerOutcome": {"house_seconds": "all_requests_seconds"},
    "serving.instances:Instance": {
        "is_half_made": "has_uncommitted_seats",
        "loads_beside": "others_load",
        "outlived": "superseded",
    },
    "serving.machine.speed_probe:SpeedProbe": {"give_way": "probe_gate"},
    "serving.placement.next_placements:NextPlacements": {"learn": "remember_failures", **_THIS_NODE},
    "serving.placement.planner_client:PlannerClient": {
        "appears": "wait_until_in_view",
        "hand_over": "hand_overs.hand_over",
        "run": "repairs.run",
        **_THIS_NODE,
    },
    "serving.placement.planner_service:PlannerService": {"learn": "remember_failures", **_THIS_NODE},
    "serving.placement.seat_calls:SeatCalls": _THIS_NODE,
    "serving.placement.seat_calls:Tried": {"unheard": "silent"},
    "serving.seats.channels:SeatChannels": {"link": "connect", **_THIS_NODE},
    "serving.seats.held_runner:HeldRunner": {"linking": "connecting"},
    "serving.seats.held_seat:HeldSeat": {
        "linked": "is_connected",
        "outlives": "is_superseded",
        "silence_share": "silence_factor",
    },
    "serving.seats.ledger:SeatLedger": {
        "bound": "limit_promises",
        "cut_off": "unreachable_channels",
        "is_outliving": "has_superseded_seats",
    },
    "serving.seats.runner_progress:RunnerProgress": {"looked_at": "checked"},
    "serving.seats.runners:SeatRunners": _THIS_NODE,
    "serving.seats.service:SeatService": _THIS_NODE,
    "serving.service:Serving": {"placer": "planner_client", "links": "channels", **_THIS_NODE},
    "serving.sessions.runner_channels:InstanceChannels": {"head": "first"},
    "serving.sessions.runner_channels:RunnerChannels": _THIS_NODE,
    "serving.sessions.service:Sessions": {"placer": "planner", "links": "channels", **_THIS_NODE},
    "serving.sessions.attempts:Attempts": {"reservation": "retired.sessions:reservation"},
    "serving.sessions.attempts:TokenLog": {"goes_on_with": "continue_on"},
    "serving.this_node:ThisNode": {
        "acquaintance": "unseen_nodes",
        "best_host": "mesh.best_host",
        "blame": "mesh.blame",
        "blocked_ways": "blocked_paths",
        "call": "mesh.call",
        "channel_host": "mesh.best_host",
        "doubtful": "mesh.doubtful",
        "drain": "start_draining",
        "frame_arrived": "mesh.frame_arrived",
        "is_waking": "mesh.is_resuming",
        "out_of_reach": "mesh.out_of_reach",
        "topology": "mesh.topology",
        "want_links": "mesh.want_links",
        "watch": "mesh.changes",
    },
    "mesh.key_copies:KeyCopies": {"outbid_again": "retired.first_calls:outbid_again"},
    "models.sources.hub_repository:HubFile.__init__": {"sha256": "etag"},
    # calls of the first release that do not fit any more
    "api.generation:PreparedSessions.__init__": {OTHER_CALLS: "retired.first_calls:prepared"},
    "engine.mlx.kv_cache:CacheTable.apply": {OTHER_CALLS: "retired.first_calls:apply"},
    "engine.interface:MemoryReading.__init__": {OTHER_CALLS: "retired.first_calls:memory_reading"},
    "mesh.key_copies:KeyCopies.proved": {OTHER_CALLS: "retired.first_calls:proved"},
    "models.formats.gguf:GgufHeader.__init__": {OTHER_CALLS: "retired.first_calls:gguf_header"},
    "planning.cost:PlacementTimes.__init__": {OTHER_CALLS: "retired.first_calls:placement_times"},
    "planning.prediction:Prediction.__init__": {OTHER_CALLS: "retired.first_calls:prediction"},
    "planning.prediction:StageAt.__init__": {OTHER_CALLS: "retired.first_calls:stage_at"},
    "serving.machine.facts:MachineFacts.__init__": {OTHER_CALLS: "retired.first_calls:machine_facts"},
    "serving.seats.epochs:EpochBook.delete": {OTHER_CALLS: "retired.first_calls:delete"},
    "serving.seats.epochs:EpochBook.is_deleted": {OTHER_CALLS: "retired.first_calls:is_deleted"},
    "serving.this_node:ThisNode.__init__": {OTHER_CALLS: "retired.first_calls:this_node"},
    "retired.cache_handles:LoggingHandle.__init__": {OTHER_CALLS: "retired.cache_handles:with_log_first"},
}
"""A function, method or class of today, below `meshinfer`, with old name: new name of its arguments or attributes.

In place of a new name, `retired.topic:name` names retired code. For a class, it is the member itself: a function that
takes `self`, a property or a constant. For a function or method, it is a function that takes over each call with that
keyword argument, or those of `OTHER_CALLS`. The constructor counts as the method `Class.__init__`.
"""

_PACKAGE = f"{__package__}."
_OLD_MODULES = {name.partition(":")[0] for name in RENAMED}
_OLD_PACKAGES = {name.rsplit(".", up)[0] for name in _OLD_MODULES for up in range(1, name.count(".") + 1)}
_WATCHED = _OLD_MODULES | _OLD_PACKAGES | {name.partition(":")[0] for name in RENAMED_MEMBERS}


def install() -> None:
    """Make the old names importable."""
    sys.meta_path.insert(0, _Finder())


# --- modules ------------------------------------------------------------------------------------


def resolve(module: str, name: str) -> Any:
    """What `name` of an earlier release's `module` is now. Raises AttributeError if there is none."""
    if place := _new_place(module, name):
        with suppress(AttributeError):
            return getattr(*place)
    raise AttributeError(f"module {_PACKAGE}{module} has no attribute {name}")


def _absolute(module: str) -> str:
    return module if module.startswith("meshinfer_testing.") else _PACKAGE + module


def _new_place(module: str, name: str) -> tuple[ModuleType, str] | None:
    new, _, new_name = RENAMED.get(f"{module}:{name}", f"{RENAMED.get(module, module)}:{name}").partition(":")
    return None if (new, new_name) == (module, name) else (import_module(_absolute(new)), new_name)


class _ModuleWithOldNames(ModuleType):
    """Reads, assigns and deletes each name that it does not have itself at the name's new place.

    Deleting undoes the last assignment, because that is how patchers restore a name that was not in `vars(module)`.
    """

    _replaced: ClassVar[defaultdict[tuple[str, str], list[object]]] = defaultdict(list)
    """The values that assignments have replaced, by module and name."""

    def __getattr__(self, name: str) -> Any:
        if name == "__all__":
            return [each for each in dir(self) if not each.startswith("_")]
        if self._forwards(name) or name == "__file__":
            return resolve(self._below_package(), name)
        if f"{self._below_package()}.{name}" in _OLD_MODULES | _OLD_PACKAGES and not self._has_submodule(name):
            return import_module(f"{self.__name__}.{name}")
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")

    def __setattr__(self, name: str, value: object) -> None:
        if self._forwards(name) and (place := _new_place(self._below_package(), name)):
            with suppress(AttributeError):
                self._replaced[self.__name__, name].append(getattr(*place))
            setattr(*place, value)
        else:
            super().__setattr__(name, value)

    def __delattr__(self, name: str) -> None:
        if self._forwards(name) and (place := _new_place(self._below_package(), name)):
            if replaced := self._replaced[self.__name__, name]:
                setattr(*place, replaced.pop())
            else:
                delattr(*place)
        else:
            super().__delattr__(name)

    def __dir__(self) -> list[str]:
        module = self._below_package()
        names = {*vars(self), *(old.partition(":")[2] for old in RENAMED if old.startswith(f"{module}:"))}
        if module in RENAMED:
            names |= {name for name in dir(import_module(_absolute(RENAMED[module]))) if self._forwards(name)}
        return sorted(names)

    def _below_package(self) -> str:
        return self.__name__.removeprefix(_PACKAGE)

    def _forwards(self, name: str) -> bool:
        """Submodules are never forwarded: the import system looks for them, and assigns them, as attributes."""
        module = self._below_package()
        if name in vars(self) or name.startswith("__"):
            return False
        if f"{module}:{name}" in RENAMED:
            return True
        return module in RENAMED and f"{module}.{name}" not in _WATCHED and not self._has_submodule(name)

    def _has_submodule(self, name: str) -> bool:
        path = vars(self).get("__path__")
        return bool(path and PathFinder.find_spec(f"{self.__name__}.{name}", path))


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        module = fullname.removeprefix(_PACKAGE)
        if module not in _WATCHED or _absolute(module) != fullname:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.loader is None:  # a folder without __init__.py, such as a leftover with __pycache__
            spec = ModuleSpec(fullname, None, is_package=module in _OLD_PACKAGES)
        spec.loader = _OldNames(module, spec.loader)
        return spec


class _OldNames(Loader):
    """Adds the old names to a module. `present` loads the module that has this name today, if there is one."""

    def __init__(self, module: str, present: Any) -> None:
        self._module = module
        self._present = present

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._present.create_module(spec) if self._present else None

    def exec_module(self, module: ModuleType) -> None:
        if self._present:
            self._present.exec_module(module)
            accept_old_members(module)
        elif self._module in RENAMED and self._module not in _OLD_PACKAGES:  # a package may be only passed through
            module.__doc__ = import_module(_absolute(RENAMED[self._module])).__doc__
        if self._module in _OLD_MODULES or self._module in _OLD_PACKAGES:
            module.__class__ = _ModuleWithOldNames

    def get_code(self, fullname: str) -> CodeType:
        """The code that `python -m` runs."""
        if self._present:
            return self._present.get_code(fullname)
        new = _absolute(RENAMED.get(self._module, ""))
        run = f"import runpy; runpy.run_module({new!r}, run_name='__main__', alter_sys=True)"
        return compile(run if self._module in RENAMED else "", fullname, "exec")

    def __getattr__(self, name: str) -> Any:
        """Delegate everything else, such as `get_source`, to the loader of the present module."""
        return getattr(self._present, name)


# --- arguments and attributes -------------------------------------------------------------------


def accept_old_members(module: ModuleType) -> None:
    """Let a loaded module accept the old names in `RENAMED_MEMBERS`."""
    prefix = f"{module.__name__.removeprefix(_PACKAGE)}:"
    for target, new_names in RENAMED_MEMBERS.items():
        if target.startswith(prefix):
            *path, last = target.partition(":")[2].split(".")
            owner = getattr(module, path[0]) if path else module
            member = vars(owner)[last]
            if isinstance(member, type):
                _accept_old_attributes(member, new_names)
            else:
                setattr(owner, last, _with_old_arguments(member, new_names))


def _accept_old_attributes(owner: type, new_names: dict[str, str]) -> None:
    constructor = "__new__" if issubclass(owner, tuple) else "__init__"  # a NamedTuple has no __init__
    if renamed := {old: new for old, new in new_names.items() if ":" not in new}:
        setattr(owner, constructor, _with_old_arguments(getattr(owner, constructor), renamed))
    attributes = {*dir(owner), *inspect.get_annotations(owner)}
    for old, new in new_names.items():
        if ":" in new:
            setattr(owner, old, _RetiredMember(owner, old, new))
        elif new.partition(".")[0] in attributes:  # others are only arguments of the constructor
            setattr(owner, old, property(attrgetter(new), partial(_assign, new)))


def _assign(path: str, instance: object, value: object) -> None:
    *owners, name = path.split(".")
    setattr(reduce(getattr, owners, instance), name, value)


def _with_old_arguments(function: Any, new_names: dict[str, str]) -> Any:
    if isinstance(function, classmethod | staticmethod):
        return type(function)(_with_old_arguments(function.__func__, new_names))

    @wraps(function)
    def call(*args: Any, **named: Any) -> Any:
        if named and not new_names.keys().isdisjoint(named):
            for name in named:
                if ":" in new_names.get(name, ""):
                    return _load(new_names[name])(*args, **named)
            named = {new_names.get(name, name): value for name, value in named.items()}
        try:
            return function(*args, **named)
        except TypeError:
            if OTHER_CALLS not in new_names or _accepts(function, args, named):
                raise
            earlier = _load(new_names[OTHER_CALLS])
            if not _accepts(earlier, args, named):
                raise
        return earlier(*args, **named)

    return call


def _accepts(function: Any, args: tuple[Any, ...], named: dict[str, Any]) -> bool:
    try:
        inspect.signature(function).bind(*args, **named)
    except TypeError:
        return False
    return True


def _load(target: str) -> Any:
    module, _, name = target.partition(":")
    return getattr(import_module(_absolute(module)), name)


class _RetiredMember:
    """Stands in a class for a retired member, and replaces itself with that member when it is first used."""

    def __init__(self, owner: type, name: str, target: str) -> None:
        self._owner = owner
        self._name = name
        self._target = target

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        member = self._attach()
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member

    def __set__(self, instance: object, value: object) -> None:
        self._attach()
        setattr(instance, self._name, value)

    def _attach(self) -> Any:
        member = _load(self._target)
        setattr(self._owner, self._name, member)
        return member
