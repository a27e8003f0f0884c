// The nodes that one run of a graph computes, and the functions that replace some of them with our kernels.
//
// ggml has already allocated the graph, and reuses a tensor's memory after its last reader. So a replacement that does
// the work of several nodes must expect its result to overlap its inputs.
#pragma once
#include <functional>
#include <vector>

#include "ggml_types.h"

#if defined(_WIN32)
#define EXPORT extern "C" __declspec(dllexport)
#else
#define EXPORT extern "C" __attribute__((visibility("default")))
#endif

namespace kernels {

using ggml::ops;
using ggml::Tensor;

// An adopted weight's `extra` points to one of these.
inline char FILE_LAYOUT, INTERLEAVED;
inline bool is_adopted(const Tensor* weight) { return weight->extra == &FILE_LAYOUT || weight->extra == &INTERLEAVED; }

struct Schedule {
  struct Step {
    Tensor* node;
    std::function<void()> replacement;  // empty if ggml computes the node
    bool is_skipped = false;
  };
  const ggml::Graph& graph;
  std::vector<Step> steps;  // without views and empty nodes

  // Returns the node of step i if it has this operation, and otherwise null.
  Tensor* node(size_t i, int op) const { return i < steps.size() && steps[i].node->op == op ? steps[i].node : nullptr; }

  // Returns the tensor of which `view` is a view, or null if a view on the way has further readers.
  Tensor* behind_views(Tensor* view) const {
    for (; view->is_view(); view = view->src[0])
      if (!graph.has_readers(view, 1)) return nullptr;
    return view;
  }
};

// Whether our kernels compute this node as a product with its first source.
bool takes_product(const Tensor* node);
// Gives an adopted weight back to ggml, in the file's layout.
void release(Tensor* weight);

// Each of these replaces step i, and perhaps its neighbours, if our kernels support it.
void replace_product(Schedule& schedule, size_t i);
void replace_row_scaling(Schedule& schedule, size_t i);
void replace_attention(Schedule& schedule, size_t i);
void replace_delta_rule(Schedule& schedule, size_t i);
void replace_convolution(Schedule& schedule, size_t i);

}  // namespace kernels
