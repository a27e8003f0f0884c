"""The engine interface: how the runner and `pipeline/` use the library that computes a model.

    Engine ──load──▶ EngineStage ──forward──▶ activations ──to_tensors──▶ the next stage's `from_tensors`
                          └───────forward──▶ logits ──Sampler──▶ tokens, on the last stage

The scheduler decides in terms of sessions and positions (`wire.steps`), and an engine turns that into arrays. Arrays
are opaque outside the engine: they are passed on, but never computed with. They may therefore be evaluated lazily, and
the engine waits for the GPU only when it needs a result. Between processes they are plain buffers
(`wire.frames.Tensor`).

Read `library` first, then `stage`. An engine and its stages are used by one thread.
`tests/engine/test_conformance.py` checks every registered engine.
"""
