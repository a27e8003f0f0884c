// Wraps `graph_compute` of ggml's CPU backend. A graph that reads adopted weights runs as a temporary copy, in which
// custom nodes call our kernels. llama.cpp's own graph stays unchanged, so its scheduling and graph reuse do too.
#include "schedule.h"
#include "threads.h"

namespace {

using namespace kernels;

decltype(ggml::Device::init_backend) original_init;
decltype(ggml::Backend::graph_compute) original_compute;

struct CustomNode {
  Tensor tensor;
  int number;
  const std::function<void()>* operation;
};

void run_custom(Tensor* tensor, int thread, int count, void* user_data) {
  const auto& node = *(CustomNode*)tensor;
  auto& threads = *(Threads*)user_data;
  thread ? threads.help(node.number) : threads.lead(node.number, count, *node.operation);
}

// Lists the graph's steps, and returns whether any reads an adopted weight. An interleaved weight that ggml itself would
// read, as through a view, is released first.
bool list_steps(Schedule& schedule) {
  bool is_ours = false;
  schedule.steps.reserve(schedule.graph.n_nodes);
  for (int i = 0; i < schedule.graph.n_nodes; ++i) {
    Tensor* const node = schedule.graph.nodes[i];
    if (node->op == ops.none || node->is_view() || !(node->flags & ggml::COMPUTE) || !node->size()) continue;
    schedule.steps.push_back({node});
    for (Tensor*& source : node->src) {
      if (!source) continue;
      Tensor* const stored = source->view_src ? source->view_src : source;
      is_ours |= is_adopted(stored);
      if (stored->extra == &INTERLEAVED && !(&source == node->src && takes_product(node))) release(stored);
    }
  }
  return is_ours;
}

void replace_steps(Schedule& schedule) {
  for (size_t i = 0; i < schedule.steps.size(); ++i) {
    const auto& [node, replacement, is_skipped] = schedule.steps[i];
    if (replacement || is_skipped) continue;
    if (takes_product(node)) replace_product(schedule, i);
    else if (node->op == ops.mul) replace_row_scaling(schedule, i);
    else if (node->op == ops.flash_attn_ext) replace_attention(schedule, i);
    else if (node->op == ops.gated_delta_net) replace_delta_rule(schedule, i);
    else if (node->op == ops.ssm_conv) replace_convolution(schedule, i);
  }
}

int compute(ggml::Backend* backend, ggml::Graph* graph) {
  Schedule schedule{*graph};
  Threads threads;
  std::vector<CustomNode> customs;
  std::vector<Tensor*> nodes;
  ggml::Graph copy = *graph;
  try {
    if (list_steps(schedule)) {
      replace_steps(schedule);
      customs.reserve(std::ranges::count_if(schedule.steps, [](const auto& step) { return bool(step.replacement); }));
      const ggml::CustomParameters on_all_threads{run_custom, -1, &threads};
      Tensor custom{.ne = {1, 1, 1, 1}, .op = ops.custom, .flags = ggml::COMPUTE};
      std::memcpy(custom.op_params, &on_all_threads, sizeof on_all_threads);
      for (const auto& [node, replacement, is_skipped] : schedule.steps) {
        if (replacement) customs.push_back({custom, (int)customs.size(), &replacement});
        if (!is_skipped) nodes.push_back(replacement ? &customs.back().tensor : node);
      }
      copy.nodes = nodes.data(), copy.n_nodes = (int)nodes.size(), graph = &copy;
    }
  } catch (const std::bad_alloc&) {
    return ggml::ALLOC_FAILED;
  }
  const int status = original_compute(backend, graph);
  return threads.is_out_of_memory() ? ggml::ALLOC_FAILED : status;
}

ggml::Backend* init_backend(ggml::Device* device, const char* parameters) {
  ggml::Backend* const backend = original_init(device, parameters);
  if (backend) original_compute = backend->graph_compute, backend->graph_compute = compute;
  return backend;
}

}  // namespace

// Wraps all backends that the CPU device creates from now on.
EXPORT void meshinfer_wrap_device(ggml::Device* cpu, const ggml::Operations* numbers) {
  ops = *numbers;
  if (!original_init) original_init = cpu->init_backend, cpu->init_backend = init_backend;
}
