"""The MLX engine: loading, stages, KV caches, sampling and CPU kernels."""
