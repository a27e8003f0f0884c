// The C structures of the pinned ggml. The library neither includes nor links ggml, so one build serves llama.cpp from
// any compiler. `library.py` passes what must be looked up, and `check.py` fails if a layout has changed.
#pragma once
#include <cstddef>
#include <cstdint>
#include <cstring>

namespace ggml {

enum Type { F32 = 0, F16 = 1, Q8_0 = 8, I32 = 26, BF16 = 30 };
enum Flag { INPUT = 1, OUTPUT = 2, COMPUTE = 16 };
enum Glu { GEGLU = 1, SWIGLU = 2 };
constexpr int ALLOC_FAILED = -2;

// The values of `ggml_op`, in the order of `_OPERATIONS` in `library.py`.
struct Operations {
  int none, view, reshape, permute, transpose, custom, mul_mat, mul_mat_id, glu, flash_attn_ext, gated_delta_net, ssm_conv, concat,
      get_rows, cpy, mul;
};
inline Operations ops;

struct Tensor {
  int type;
  void* buffer;
  int64_t ne[4];
  size_t nb[4];
  int op;
  int32_t op_params[16];
  int32_t flags;
  Tensor* src[10];
  Tensor* view_src;
  size_t view_offs;
  char* data;
  char name[64];
  const void* extra;
  char padding[8];

  int64_t rows() const { return ne[1] * ne[2] * ne[3]; }
  int64_t size() const { return ne[0] * rows(); }
  template <class T = float>
  T* row(int64_t i1, int64_t i2 = 0, int64_t i3 = 0) const { return (T*)(data + i1 * nb[1] + i2 * nb[2] + i3 * nb[3]); }
  float float_parameter(int i) const {
    float value;
    return std::memcpy(&value, op_params + i, 4), value;
  }
  bool has_float_rows() const { return type == F32 && nb[0] == 4; }
  bool is_contiguous_float() const {
    size_t step = 4;
    for (int axis = 0; axis < 4; step *= ne[axis++])
      if (ne[axis] != 1 && nb[axis] != step) return false;
    return type == F32;
  }
  bool is_view() const { return op == ops.view || op == ops.reshape || op == ops.permute || op == ops.transpose; }
};

// The `op_params` of a custom node. ggml calls `function` on each of its threads.
struct CustomParameters {
  void (*function)(Tensor* node, int thread, int threads, void* user_data);
  int n_tasks;
  void* user_data;
};

struct Graph {
  int size, n_nodes, n_leafs;
  Tensor **nodes, **grads, **grad_accs, **leafs;
  int32_t* use_counts;  // by slot of the hash set
  struct {
    size_t size;
    uint32_t* used;
    Tensor** keys;
  } visited;
  int order;
  uint64_t uid;

  // Whether exactly `count` nodes or views read `tensor`, and the graph's caller does not.
  bool has_readers(const Tensor* tensor, int count) const {
    if (tensor->flags & OUTPUT || !visited.size) return false;
    for (size_t slot = ((uintptr_t)tensor >> 4) % visited.size, left = visited.size; left--; slot = (slot + 1) % visited.size) {
      if (!(visited.used[slot / 32] >> slot % 32 & 1)) break;
      if (visited.keys[slot] == tensor) return use_counts[slot] == count;
    }
    return false;
  }
};

// The first members of `ggml_backend` and of `ggml_backend_device`.
struct Backend {
  void *guid, *other_functions[12];
  int (*graph_compute)(Backend*, Graph*);
};
struct Device {
  void* other_functions[5];
  Backend* (*init_backend)(Device*, const char*);
};

}  // namespace ggml
