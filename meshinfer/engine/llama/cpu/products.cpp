// Replaces ggml's products with adopted weights: MUL_MAT, MUL_MAT_ID, and the gated MLPs that consist of them.
#include "experts.h"
#include "schedule.h"

namespace {

using namespace kernels;

Blocks blocks_of(int type) { return quantised_type((Blocks)type) ? (Blocks)type : Blocks::none; }

// Describes a matrix, or the first of a stack.
Weights weights_of(const Tensor* w) {
  const Format format = w->type == ggml::F16 ? Format::f16 : w->type == ggml::BF16 ? Format::bf16 : Format::f32;
  return {(int)w->ne[1], (int)w->ne[0], 0, 0, format, w->data, nullptr, nullptr, (int64_t)w->nb[1], blocks_of(w->type), w->extra == &INTERLEAVED};
}

bool overlaps(const Tensor* x, const Tensor* result) {
  const float *const out = result->row(0), *const end = x->row(x->ne[1] - 1, x->ne[2] - 1, x->ne[3] - 1) + x->ne[0];
  return x->row(0) < out + result->size() && out < end;
}

// The rows of a product's input. They are copied if `result` would overwrite them: if possible, into the memory of
// `unused`, a result that the fusion never stores.
class InputRows {
 public:
  std::vector<const float*> rows;

  InputRows(const Tensor* given, const Tensor* result, const Tensor* unused = nullptr) {
    Tensor x = *given;
    if (unused && overlaps(&x, result) && x.is_contiguous_float() && unused->size() >= x.size() && !overlaps(unused, result))
      x.data = (char*)std::memmove(unused->data, x.data, x.size() * sizeof(float));
    const bool copies = overlaps(&x, result);
    rows.reserve(x.rows()), copy_.reserve(copies ? x.size() : 0);
    for (int64_t i3 = 0; i3 < x.ne[3]; ++i3)
      for (int64_t i2 = 0; i2 < x.ne[2]; ++i2)
        for (int64_t i1 = 0; i1 < x.ne[1]; ++i1) {
          const float* const row = x.row(i1, i2, i3);
          rows.push_back(copies ? &*copy_.insert(copy_.end(), row, row + x.ne[0]) : row);
        }
  }

 private:
  std::vector<float> copy_;
};

// Groups the inputs of a MUL_MAT_ID by expert. The id -1 selects no expert, and its row of `result` is set to 0.
Routing routing_of(const Tensor* node, const InputRows& x, const Tensor* result) {
  const Tensor* const ids = node->src[2];
  const int64_t per_token = node->src[1]->ne[1];
  std::vector<uint32_t> from, to;
  for (int64_t token = 0; token < ids->ne[1]; ++token)
    for (int64_t choice = 0; choice < ids->ne[0]; ++choice) {
      from.push_back(token * per_token + choice % per_token);
      to.push_back(load<uint32_t>(ids->row<char>(token) + choice * ids->nb[0]));
    }
  Routing routing(x.rows, from.data(), to.data(), (int)from.size(), 1, EXPERT_ROWS);
  std::erase_if(routing.tasks, [](const Routing::Task& task) { return task.expert < 0; });
  for (size_t place = 0; place < to.size(); ++place)
    if ((int32_t)to[place] < 0) std::fill_n(result->row(0) + place * result->ne[0], result->ne[0], 0.0f);
  return routing;
}

bool is_prompt(const Tensor* experts) { return experts->ne[2] >= PROMPT_ROWS; }

void compute_product(const Tensor* node) {
  const InputRows x(node->src[1], node);
  const Weights w = weights_of(node->src[0]);
  if (node->op == ops.mul_mat) multiply({{w, node->row(0)}}, x.rows);
  else multiply_experts(w, routing_of(node, x, node), node->row(0), is_prompt(node));
}

Gate gate_of(const Tensor* glu) {
  return glu->op_params[0] == ggml::SWIGLU ? activated_times<silu> : glu->op_params[0] == ggml::GEGLU ? activated_times<gelu> : nullptr;
}

void compute_gated(const Tensor* glu) {
  const Tensor *const gate = glu->src[0], *const up = glu->src[1];
  multiply_gated(gate_of(glu), weights_of(gate->src[0]), weights_of(up->src[0]), InputRows(gate->src[1], glu, gate).rows, glu->row(0));
}

void compute_experts(const Tensor* down) {
  const Tensor *const glu = down->src[1], *const gate = glu->src[0], *const up = glu->src[1];
  const InputRows x(gate->src[1], down, glu);
  run_experts(gate_of(glu), weights_of(gate->src[0]), weights_of(up->src[0]), weights_of(down->src[0]), routing_of(gate, x, down),
              down->row(0), is_prompt(down));
}

// Returns step i + 2 if it is a gated activation, and the only reader of two like products in steps i and i + 1.
const Tensor* gated_activation(const Schedule& schedule, size_t i) {
  const Tensor *const one = schedule.steps[i].node, *const other = schedule.node(i + 1, one->op), *const glu = schedule.node(i + 2, ops.glu);
  if (!other || !glu || !takes_product(other) || !gate_of(glu) || !glu->is_contiguous_float()) return nullptr;
  const bool reads_both = (glu->src[0] == one && glu->src[1] == other) || (glu->src[0] == other && glu->src[1] == one);
  const bool are_alike = one->src[1] == other->src[1] && one->src[2] == other->src[2];
  return reads_both && are_alike && schedule.graph.has_readers(one, 1) && schedule.graph.has_readers(other, 1) ? glu : nullptr;
}

void for_each_matrix(Tensor* w, decltype(interleave_in_place) change) {
  for (int64_t i = 0; i < w->ne[2] * w->ne[3]; ++i) change(blocks_of(w->type), w->row<char>(0, i), w->nb[1], (int)w->ne[1]);
}

}  // namespace

bool kernels::takes_product(const Tensor* node) {
  if (node->op != ops.mul_mat && node->op != ops.mul_mat_id) return false;
  const Tensor* const w = node->src[0];
  const bool has_hint = node->op_params[1];  // a hint can replace the weights with a Hadamard transform
  return is_adopted(w) && !has_hint && (node->op == ops.mul_mat_id || w->rows() == w->ne[1]) && node->src[1]->has_float_rows() &&
         node->is_contiguous_float();
}

void kernels::replace_product(Schedule& schedule, size_t i) {
  const Tensor *const node = schedule.steps[i].node, *const glu = gated_activation(schedule, i);
  const Tensor* const down = schedule.node(i + 3, ops.mul_mat_id);
  const auto replace = [&](size_t count, void (*compute)(const Tensor*), const Tensor* last) {
    schedule.steps[i].replacement = [=] { compute(last); };
    while (--count) schedule.steps[i + count].is_skipped = true;
  };
  if (glu && node->op == ops.mul_mat) replace(3, compute_gated, glu);
  else if (glu && down && takes_product(down) && down->src[1] == glu && down->src[2] == node->src[2] && schedule.graph.has_readers(glu, 1))
    replace(4, compute_experts, down);
  else replace(1, compute_product, node);
}

// Multiplies each row by one number, as the router weighs the experts' results. ggml broadcasts that number element by
// element, which takes 6 % of a prefill.
void kernels::replace_row_scaling(Schedule& schedule, size_t i) {
  const Tensor *const node = schedule.steps[i].node, *const x = node->src[0], *const factors = node->src[1];
  const bool is_by_row = factors->ne[0] == 1 && factors->rows() == x->rows();
  if (!is_by_row || !x->is_contiguous_float() || !factors->is_contiguous_float() || !node->is_contiguous_float()) return;
  schedule.steps[i].replacement = [=] {
    const int length = (int)x->ne[0];
    in_parts((int)x->rows(), length, [&](int64_t from, int64_t to) {
      for (int64_t row = from; row < to; ++row) {
        const float factor = factors->row(0)[row], *const in = x->row(0) + row * length;
        std::transform(in, in + length, node->row(0) + row * length, [=](float each) { return each * factor; });
      }
    });
  };
}

void kernels::release(Tensor* weight) { for_each_matrix(weight, restore_in_place), weight->extra = nullptr; }

EXPORT bool meshinfer_takes_type(int type) {
  return type == ggml::F32 || type == ggml::F16 || type == ggml::BF16 || blocks_of(type) != Blocks::none;
}

EXPORT void meshinfer_set_grid(int type, const int8_t* values) { set_grid((Blocks)type, values); }

// Makes our kernels compute the products with a loaded weight. Quantised weights are interleaved in place.
EXPORT void meshinfer_adopt(Tensor* weight) {
  narrow_prompts = narrow_decode = true;  // llama.cpp also rounds the inputs of quantised weights to 8 bits
  weight->extra = blocks_of(weight->type) != Blocks::none ? &INTERLEAVED : &FILE_LAYOUT;
  if (weight->extra == &INTERLEAVED) for_each_matrix(weight, interleave_in_place);
}
