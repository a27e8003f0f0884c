"""The arithmetic of the CPU kernels, which is independent of any engine. Start with `quantised.h`.

`engine.mlx.cpu` and `engine.llama.cpu` each compile it into a library for their engine.

| file | content |
|---|---|
| `vectors.h`, `weights.h` | vector types, number formats, `exp`; the description of a matrix |
| `quantised.h`, `quantised.cpp` | products with quantised weights, and their stages |
| `panels.h`, `panel_kernels.h`, `byte_products.h` | their layout; their kernels; each processor's instructions |
| `k_blocks.cpp`, `small_blocks.cpp`, `grid_blocks.cpp`, `affine_blocks.cpp` | a reader for each type of GGUF and MLX |
| `linear.h`, `small_floats.h` | products with floats, including MXFP8 and NVFP4 |
| `in_threads.h`, `experts.h` | the choice of a product's kernel, and its division among threads |
| `attention.h`, `kv_rows.h`, `recurrent.h`, `elementwise.h`, `activations.h` | the other operations |
| `threads.h` | our own thread pool, or an engine's threads |
| `build.py` | instruction set levels; compiles a library and tests it |
"""
