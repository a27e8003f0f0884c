// CPU replacements for MLX's products with weights: quantized_matmul, matmul, addmm, gated MLPs and routed experts.
#include <algorithm>
#include <cstring>
#include <numeric>

#include "buffers.h"
#include "experts.h"
#include "large_arrays.h"
#include "operation.h"

namespace {

using namespace kernels;
using mlx::core::array;

// A weight matrix, or a stack of them, as input to an operation. `arrays` holds the weights and, for MLX's quantised
// formats, their scales and biases.
struct Matrix {
  int rows, bits, group;
  std::vector<array> arrays;
  Blocks blocks = Blocks::none;
  bool is_interleaved = false;

  Matrix with(std::vector<array> others) const { return {rows, bits, group, std::move(others), blocks, is_interleaved}; }
  // The number format of float weights, or of quantised weights' scales. One-byte scales belong to MXFP4, MXFP8 or
  // NVFP4.
  Format format() const {
    if (arrays.back().dtype() != mx::uint8) return format_of(arrays.back());
    return bits == 4 && group == 32 ? Format::fp4_scale : Format::small_float_scale;
  }
  int columns() const { return bits ? (int)((int64_t)arrays[0].shape(-1) * 32 / bits) : arrays[0].shape(-1); }
  // Describes the matrix for the kernels. For a stack, it describes the first matrix.
  Weights weights() const {
    if (blocks != Blocks::none) {
      const int pitch = arrays[0].shape(-1), weights = pitch / quantised_type(blocks)->bytes * quantised_type(blocks)->weights;
      return {rows, weights, 0, 0, Format::f32, arrays[0].data<char>(), nullptr, nullptr, pitch, blocks, is_interleaved};
    }
    Weights w{rows, columns(), bits, group, format(), arrays[0].data<char>()};
    if (bits) w.scales = arrays[1].data<char>(), w.biases = arrays[2].data<char>();
    return w;
  }
  // Whether all arrays are already in memory, so that they can be read before MLX evaluates their operation.
  bool is_stored() const {
    return std::all_of(arrays.begin(), arrays.end(), [](const array& a) { return !a.has_primitive(); });
  }
};

// The primitive for x times a transposed weight matrix. Consecutive products with the same x, such as the query, key
// and value projections, are fused. Evaluating the first computes them all, and the others then pick up their stored
// results.
class Linear : public mx::Primitive {
 public:
  struct Together {
    // The id of x, or 0 once a product is evaluated. An id is an address, which a new array may then get, while a
    // captured graph keeps this group alive.
    std::uintptr_t input;
    std::vector<Matrix> matrices;
    std::vector<std::optional<mx::allocator::Data>> results;  // empty until the first product is evaluated
  };

  const Matrix matrix;

  Linear(mx::Stream stream, Matrix own, std::shared_ptr<Together> together)
      : mx::Primitive(stream), matrix(std::move(own)), together_(std::move(together)),
        index_(together_ ? together_->matrices.size() - 1 : 0) {}

  static array make(const array& x, Matrix matrix, mx::Stream s) {
    mx::Shape shape = x.shape();
    shape.back() = matrix.rows;
    const mx::Dtype type = mx::promote_types(x.dtype(), matrix.arrays.back().dtype());
    std::vector<array> inputs{x};
    inputs.insert(inputs.end(), matrix.arrays.begin(), matrix.arrays.end());
    static thread_local std::weak_ptr<Together> last;
    std::shared_ptr<Together> together;
    if (type == mx::float32 && matrix.is_stored()) {
      together = last.lock();
      if (!together || together->input != x.id())
        last = together = std::make_shared<Together>(Together{x.id(), {}, {}});
      together->matrices.push_back(matrix);
    }
    return array(std::move(shape), type, std::make_shared<Linear>(s, std::move(matrix), std::move(together)),
                 std::move(inputs));
  }

  void eval_cpu(const std::vector<array>& in, std::vector<array>& outs) override {
    array& out = outs[0];
    if (together_) together_->input = 0;
    const bool is_computed = together_ && !together_->results.empty();
    if (is_computed && together_->results[index_]) {
      out.set_data(std::move(*together_->results[index_]));
      together_->results[index_].reset();
      return;
    }
    out.set_data(mx::allocator::malloc(out.nbytes()));
    if (!out.size()) return;
    RecycledPages::note_product(out.nbytes());
    auto& encoder = mx::cpu::get_command_encoder(stream());
    if (!together_ || is_computed || together_->matrices.size() == 1) {
      encoder.dispatch([w = matrix.with({in.begin() + 1, in.end()}).weights(), x = Rows(in[0]), result = Result(out)] {
        std::vector<float> space, wide;
        float* const to = result.begin(wide);
        multiply(std::vector<Product>{{w, to}}, x.read_all(space));
        result.end(to);
      });
      return;
    }
    const int64_t inputs = in[0].size() / in[0].shape(-1);
    std::vector<Product> products;
    together_->results.resize(together_->matrices.size());
    for (size_t i = 0; i < together_->matrices.size(); ++i) {
      const Matrix& other = together_->matrices[i];
      void* to = out.data<char>();
      if (i != index_) {
        together_->results[i].emplace(mx::allocator::malloc(inputs * other.rows * sizeof(float)));
        mx::allocator::Buffer buffer = together_->results[i]->buffer();
        to = buffer.raw_ptr();
      }
      products.push_back({other.weights(), (float*)to});
    }
    encoder.dispatch([products = std::move(products), x = Rows(in[0])] {
      std::vector<float> space;
      multiply(products, x.read_all(space));
    });
  }
  void eval_gpu(const std::vector<array>&, std::vector<array>&) override {
    throw std::runtime_error("this operation runs on the CPU only");
  }
  const char* name() const override { return "Linear"; }

 private:
  std::shared_ptr<Together> together_;
  size_t index_;
};

// Whether `a` is an unevaluated transpose that swaps only the last two axes of another array.
bool is_transpose(const array& a) {
  if (!is_unevaluated(a, "Transpose")) return false;
  std::vector<int> axes = static_cast<const mx::Transpose&>(a.primitive()).state();
  std::swap(axes.back(), axes[axes.size() - 2]);
  return std::is_sorted(axes.begin(), axes.end());
}

// Returns x if `a` is the unevaluated expression x * sigmoid(x), and otherwise null.
const array* argument_of_silu(const array& a) {
  const bool is_silu = is_unevaluated(a, "Multiply") && is_unevaluated(a.inputs()[1], "Sigmoid") &&
                       a.inputs()[1].inputs()[0].id() == a.inputs()[0].id();
  return is_silu ? &a.inputs()[0] : nullptr;
}

// Returns x if `a` is an unevaluated mlx.nn.gelu_approx(x), and otherwise null.
const array* argument_of_gelu(const array& a) {
  if (!is_unevaluated(a, "Multiply")) return nullptr;
  const array *x = operand(&a.inputs()[0], "Multiply", 0.5f), *tangent = operand(&a.inputs()[1], "Add", 1);
  if (!x || !tangent || !is_unevaluated(*tangent, "Tanh")) return nullptr;
  const array* const sum = operand(&tangent->inputs()[0], "Multiply", GELU_SLOPE);
  if (!sum || !is_unevaluated(*sum, "Add") || sum->inputs()[0].id() != x->id()) return nullptr;
  const array* const cube = operand(&sum->inputs()[1], "Multiply", GELU_CUBE);
  return cube && is_unevaluated(*cube, "Power") && cube->inputs()[0].id() == x->id() && is_constant(cube->inputs()[1], 3) ? x : nullptr;
}

// Returns weights in one of MLX's quantised modes as a Matrix. Returns nothing if the kernels do not support the
// format, or if the shapes do not match.
std::optional<Matrix> packed(const array& w, const array& scales, const std::optional<array>& biases, std::optional<int> group,
                             std::optional<int> bits, const std::string& mode, mx::Stream s) {
  const bool is_affine = mode == "affine";
  const int usual_bits = mode == "mxfp8" ? 8 : 4, usual_group = is_affine ? 64 : mode == "nvfp4" ? 16 : 32;
  const int b = bits.value_or(usual_bits), g = group.value_or(usual_group);
  const bool is_known =
      is_affine ? biases && b >= 1 && b <= 8 && b != 7 && g >= 32 && is_float(scales) && is_float(*biases) && biases->shape() == scales.shape()
                : (mode == "mxfp4" || mode == "mxfp8" || mode == "nvfp4") && !biases && b == usual_bits && g == usual_group &&
                      scales.dtype() == mx::uint8;
  if (!is_known || w.dtype() != mx::uint32 || w.ndim() < 2 || !w.size() || (int64_t)w.shape(-1) * 32 % (b * g)) return std::nullopt;
  mx::Shape of_scales = w.shape();
  of_scales.back() = (int64_t)w.shape(-1) * 32 / (b * g);
  if (scales.shape() != of_scales) return std::nullopt;
  const mx::Dtype type = is_affine ? mx::promote_types(scales.dtype(), biases->dtype()) : mx::uint8;
  const array own = in_order(mx::astype(scales, type, s), s);  // without biases, the scales fill that slot too
  return Matrix{w.shape(-2), b, g, {in_order(w, s), own, is_affine ? in_order(mx::astype(*biases, type, s), s) : own}};
}

// Returns `w` as a Matrix if it is a row-contiguous float parameter. If `x` is float32, a pending cast of such a
// parameter also qualifies.
std::optional<Matrix> plain(const array& w, const array& x, mx::Stream s) {
  const bool is_widened = is_unevaluated(w, "AsType") && w.dtype() == mx::float32 && x.dtype() == mx::float32;
  const array& stored = is_widened ? w.inputs()[0] : w;
  if (!is_ours(stored, s) || stored.ndim() < 2 || stored.has_primitive() || !stored.flags().row_contiguous) return std::nullopt;
  return Matrix{stored.shape(-2), 0, 0, {stored}};
}

// Returns `w` as a Matrix of GGUF blocks, or nothing if `mode` is one of MLX's own. A trailing `+` in `mode` marks
// interleaved rows.
std::optional<Matrix> of_blocks(const array& w, int columns, const std::string& mode, mx::Stream s) {
  const bool is_interleaved = mode.ends_with('+');
  const QuantisedType* const type = quantised_type(mode.substr(0, mode.size() - is_interleaved));
  if (!type) return std::nullopt;
  if (w.dtype() != mx::uint8 || w.ndim() < 2 || columns % type->weights || columns / type->weights * type->bytes != w.shape(-1))
    throw std::invalid_argument("the weights are not " + std::to_string(columns) + " columns in blocks of " + mode);
  return Matrix{w.shape(-2), 0, 0, {in_order(w, s)}, type->blocks, is_interleaved};
}

// Computes x times `w` without transposing `w`, on all threads.
void multiply_untransposed(const Weights& w, const std::vector<const float*>& x, float* out) {
  // Size of one parallel task. Each task unpacks its own weights and packs its own inputs.
  constexpr int INPUTS = 16 * TILE, COLUMNS = 256;
  const int count = (int)x.size(), across = (w.columns + COLUMNS - 1) / COLUMNS;
  Threads::shared().run((count + INPUTS - 1) / INPUTS * across, [&](int share) {
    const int m = share / across * INPUTS, n = share % across * COLUMNS;
    kernels::multiply_untransposed(w, &x[m], std::min(INPUTS, count - m), n, std::min(w.columns, n + COLUMNS), out + (int64_t)m * w.columns);
  });
}

// What a stack of matrices holds: routed experts, or one matrix per attention head (used transposed or as it is).
enum class Use { experts, heads, untransposed_heads };

// The step's total number of (token, expert) pairs, if its expert products are split into several operations. Otherwise
// 0. `is_prompt` uses it, so that all parts of a step choose the same precision.
thread_local int step_choices = 0;
// Whether a step with `choices` (token, expert) pairs counts as prefill, assuming the usual 8 experts per token.
bool is_prompt(int64_t choices) { return std::max<int64_t>(choices, step_choices) >= PROMPT_ROWS * 8; }

// A product with routed experts whose weights are already in memory. Its last two inputs are index arrays that pair
// each token with an expert.
class StoredExperts : public Operation {
 public:
  const Matrix stack;
  const std::uintptr_t which;
  StoredExperts(mx::Stream s, Matrix own, const array& indices, Prepare prepare)
      : Operation(s, "Experts", std::move(prepare)), stack(std::move(own)), which(indices.id()) {}

  // Returns the primitive of `a` if it is an unevaluated StoredExperts product with these indices, and otherwise null.
  static const StoredExperts* of(const array& a, const array& indices) {
    const auto* const found = is_unevaluated(a, "Experts") ? dynamic_cast<const StoredExperts*>(&a.primitive()) : nullptr;
    return found && found->which == indices.id() ? found : nullptr;
  }
};

// Fuses the gate, up and down products of routed experts into one operation. Returns nothing unless `hidden` is an
// unevaluated activation(gate) * up, where both products have the same inputs and experts.
std::optional<array> gated_experts(const array& hidden, const array& which, const Matrix& down, mx::Stream s) {
  const bool is_silu = is_unevaluated(hidden, "SiluTimes");
  if (!down.is_stored() || hidden.dtype() != mx::float32 || (!is_silu && !is_unevaluated(hidden, "GeluTimes"))) return std::nullopt;
  const array &left = hidden.inputs()[0], &right = hidden.inputs()[1];
  const StoredExperts *const gate = StoredExperts::of(left, which), *const up = StoredExperts::of(right, which);
  if (!gate || !up || left.inputs()[0].id() != right.inputs()[0].id()) return std::nullopt;
  mx::Shape shape = hidden.shape();
  shape.back() = down.rows;
  const Gate times = is_silu ? activated_times<silu> : activated_times<gelu>;
  const int each = hidden.shape(-2);
  const bool is_of_prompt = is_prompt(hidden.size() / hidden.shape(-1));
  std::vector<array> inputs{left.inputs()[0], left.inputs().end()[-2], left.inputs().back()};
  return Operation::make("GatedExperts", s, std::move(shape), mx::float32, std::move(inputs),
                         [=, gate = gate->stack, up = up->stack](const std::vector<array>& in, array& out) {
    return [times, each, is_of_prompt, gate = gate.weights(), up = up.weights(), down = down.weights(), x = Rows(in[0]),
            from = in[1].data<uint32_t>(), to = in[2].data<uint32_t>(), pairs = (int)in[1].size(), results = out.data<float>()] {
      std::vector<float> space;
      run_experts(times, gate, up, down, Routing(x.read_all(space), from, to, pairs, each, EXPERT_ROWS), results, is_of_prompt);
    };
  });
}

// Multiplies by one matrix per head. In decode, a head's product is too small to divide, so threads take whole heads.
// In prefill, each head is divided among all threads.
void multiply_heads(const Weights& stack, const Routing& routing, float* out, Use use) {
  const int length = use == Use::heads ? stack.rows : stack.columns;
  const auto multiply_one = [&](int i) {
    const Routing::Task& task = routing.tasks[i];
    const Weights w = Slice(stack, task.expert, 0, 1).weights;
    scatter(task.places, length, out, length, [&](float* to) {
      use == Use::heads ? multiply({{w, to}}, task.x) : multiply_untransposed(w, task.x, to);
    });
  };
  const int count = (int)routing.tasks.size();
  if (use == Use::heads && routing.tasks[0].x.size() <= FewInputs::MOST && stack.rows * stack.pitch < 500'000)
    return Threads::shared().run(count, multiply_one);
  for (int i = 0; i < count; ++i) multiply_one(i);
}

// Multiplies each matrix in the batch `x` by one matrix of `stack`, selected by the index in `which`.
array experts(const array& x, const array& which, const Matrix& stack, mx::Stream s, Use use = Use::experts) {
  if (use == Use::experts)
    if (const auto fused = gated_experts(x, which, stack, s)) return *fused;
  const mx::Shape outer(x.shape().begin(), x.shape().end() - 2);
  const int matrices = std::accumulate(outer.begin(), outer.end(), 1, std::multiplies<>());
  const array from = mx::reshape(mx::arange(matrices, mx::uint32, s), outer, s);
  const auto pairs = mx::broadcast_arrays({from, mx::astype(which, mx::uint32, s)}, s);
  const int each = x.shape(-2), rows = use == Use::untransposed_heads ? stack.columns() : stack.rows, count = (int)stack.arrays.size();
  mx::Shape shape = pairs[0].shape();
  shape.push_back(each), shape.push_back(rows);
  const mx::Dtype type = mx::promote_types(x.dtype(), stack.arrays.back().dtype());
  std::vector<array> inputs{x};
  inputs.insert(inputs.end(), stack.arrays.begin(), stack.arrays.end());
  for (const array& side : pairs) inputs.push_back(mx::contiguous(side, false, s));
  const bool is_of_prompt = is_prompt(pairs[0].size() * each);
  const Operation::Prepare prepare = [each, count, use, is_of_prompt, format = stack.with({})](const std::vector<array>& in, array& out) {
    const Weights first = format.with({in.begin() + 1, in.begin() + 1 + count}).weights();
    const auto *from = in[count + 1].data<uint32_t>(), *to = in[count + 2].data<uint32_t>();
    return [each, use, is_of_prompt, first, from, to, pairs = (int)in[count + 1].size(), x = Rows(in[0]), result = Result(out)] {
      std::vector<float> space, wide;
      float* const out = result.begin(wide);
      const Routing routing(x.read_all(space), from, to, pairs, each, use == Use::experts ? EXPERT_ROWS : pairs * each);
      if (use == Use::experts) multiply_experts(first, routing, out, is_of_prompt);
      else multiply_heads(first, routing, out, use);
      result.end(out);
    };
  };
  if (use != Use::experts || !stack.is_stored()) return Operation::make("Experts", s, shape, type, std::move(inputs), prepare);
  return array(std::move(shape), type, std::make_shared<StoredExperts>(s, stack, which, prepare), std::move(inputs));
}

// Multiplies x by one matrix, or by one matrix per head, broadcasting as `matmul` does. Returns nothing for other
// shapes.
std::optional<array> product(const array& x, const std::optional<Matrix>& matrix, bool transpose, mx::Stream s) {
  if (!matrix || x.shape(-1) != (transpose ? matrix->columns() : matrix->rows)) return std::nullopt;
  const array& w = matrix->arrays[0];
  if (w.ndim() == 2 && transpose) return Linear::make(x, *matrix, s);
  if (w.ndim() > 3 || x.ndim() < 2) return std::nullopt;
  const array which = w.ndim() == 3 ? mx::arange(w.shape(0), mx::uint32, s) : array(0u);
  return experts(x, which, *matrix, s, transpose ? Use::heads : Use::untransposed_heads);
}

}  // namespace

void kernels::multiply_rows(const Weights& w, const std::vector<const float*>& x, float* out) { multiply({{w, out}}, x); }

namespace mlx::core {

array quantized_matmul(const array& x, const array& w, const array& scales, const std::optional<array>& biases,
                       bool transpose, std::optional<int> group_size, std::optional<int> bits, const std::string& mode,
                       StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (is_ours(x, s) && transpose && w.ndim() == 2)
    if (const auto matrix = of_blocks(w, x.shape(-1), mode, s)) return Linear::make(x, *matrix, s);
  if (is_ours(x, s))
    if (const auto ours = product(x, packed(w, scales, biases, group_size, bits, mode, s), transpose, s)) return *ours;
  static const auto mlx = original(&quantized_matmul);
  return mlx(x, w, scales, biases, transpose, group_size, bits, mode, s);
}

// Adds GGUF block types to MLX's `dequantize`. They always become float32, regardless of `dtype`.
array dequantize(const array& w, const array& scales, const std::optional<array>& biases, std::optional<int> group_size,
                 std::optional<int> bits, const std::string& mode, const std::optional<array>& global_scale,
                 std::optional<Dtype> dtype, StreamOrDevice device) {
  const Stream s = to_stream(device);
  const QuantisedType* const type = quantised_type(mode);
  if (!type || s.device != Device::cpu) {
    static const auto mlx = original(&dequantize);
    return mlx(w, scales, biases, group_size, bits, mode, global_scale, dtype, s);
  }
  Shape shape = w.shape();
  shape.back() = shape.back() / type->bytes * type->weights;
  const Matrix matrix = *of_blocks(w, shape.back(), mode, s);
  return Operation::make("Dequantize", s, std::move(shape), float32, matrix.arrays, [blocks = type->blocks](const auto& in, array& out) {
    const int columns = out.shape(-1), rows = out.size() / columns;
    const Weights all{rows, columns, 0, 0, Format::f32, in[0].template data<char>(), nullptr, nullptr, in[0].shape(-1), blocks};
    return [all, to = out.data<float>()] { read_rows(all, to); };
  });
}

// Computes x @ w.T or x @ w for a parameter w in its stored type and layout, without a copy.
array matmul(const array& a, const array& b, StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (is_ours(a, s) && is_ours(b, s) && b.ndim() >= 2) {
    const bool transpose = is_transpose(b);
    const auto matrix = plain(transpose ? b.inputs()[0] : b, a, s);
    // Leave float32 weights to MLX, unless they are a transposed 2D matrix. They need no cast, and MLX multiplies them
    // with our `blas.cpp`.
    if (matrix && ((transpose && b.ndim() == 2) || matrix->format() != Format::f32))
      if (const auto ours = product(a, matrix, transpose, s)) return *ours;
  }
  static const auto mlx = original(&matmul);
  return mlx(a, b, s);
}

// Fuses activation(gate) * up into one operation. If gate and up are products of the same input, as in most
// feed-forward layers, they are fused in too.
array multiply(const array& a, const array& b, StreamOrDevice device) {
  const Stream s = to_stream(device);
  const array *const of_silu = argument_of_silu(a), *const argument = of_silu ? of_silu : argument_of_gelu(a);
  if (!argument || !is_ours(a, s) || a.shape() != b.shape() || a.dtype() != b.dtype()) {
    static const auto mlx = original(&multiply);
    const auto large = large_product(a, b, s);
    return large ? *large : mlx(a, b, s);
  }
  const array& gate = *argument;
  const Gate times = of_silu ? activated_times<silu> : activated_times<gelu>;
  if (is_unevaluated(gate, "Linear") && is_unevaluated(b, "Linear") && gate.inputs()[0].id() == b.inputs()[0].id()) {
    const Matrix& left = static_cast<const Linear&>(gate.primitive()).matrix;
    const Matrix& right = static_cast<const Linear&>(b.primitive()).matrix;
    if (left.is_stored() && right.is_stored())
      return Operation::make("GatedLinear", s, a.shape(), a.dtype(), {gate.inputs()[0]}, [times, left, right](const auto& in, array& out) {
        return [times, left = left.weights(), right = right.weights(), x = Rows(in[0]), result = Result(out)] {
          std::vector<float> space, wide;
          float* const to = result.begin(wide);
          multiply_gated(times, left, right, x.read_all(space), to);
          result.end(to);
        };
      });
  }
  // describe.py depends on the name "SiluTimes".
  return Operation::make(of_silu ? "SiluTimes" : "GeluTimes", s, a.shape(), a.dtype(), {gate, b}, [times](const auto& in, array& out) {
    return [times, gate = Rows(in[0]), up = Rows(in[1]), result = Result(out)] {
      std::vector<float> wide;
      float* const to = result.begin(wide);
      in_parts(gate.count, gate.length, [&](int first, int end) {
        std::vector<float> g(gate.length), u(gate.length);
        for (int i = first; i < end; ++i)
          times(gate.read(i, g.data()), up.read(i, u.data()), to + (int64_t)i * gate.length, gate.length);
      });
      result.end(to);
    };
  });
}

array addmm(array c, array a, array b, const float& alpha, const float& beta, StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (alpha == 1 && beta == 1 && b.ndim() == 2 && is_ours(a, s) && is_transpose(b))
    return add(matmul(a, b, s), c, s);
  static const auto mlx = original(&addmm);
  return mlx(c, a, b, alpha, beta, s);
}

array gather_qmm(const array& x, const array& w, const array& scales, const std::optional<array>& biases,
                 std::optional<array> lhs, std::optional<array> rhs, bool transpose, std::optional<int> group_size,
                 std::optional<int> bits, const std::string& mode, const std::optional<array>& global_scale, bool sorted,
                 StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (is_ours(x, s) && transpose && rhs && !lhs && w.ndim() == 3 && x.ndim() >= 2) {
    if (const auto blocks = of_blocks(w, x.shape(-1), mode, s)) return experts(x, *rhs, *blocks, s);
    const auto stack = packed(w, scales, biases, group_size, bits, mode, s);
    if (stack && stack->columns() == x.shape(-1)) {
      if (!global_scale) return experts(x, *rhs, *stack, s);
      // Apply NVFP4's per-expert scale. `global_scale` is the expert's largest weight, which quantisation mapped to 6 *
      // 448 (the largest E2M1 value times the largest E4M3 scale).
      if (mode == "nvfp4" && global_scale->shape() == Shape{w.shape(0)}) {
        const array unscaled = experts(x, *rhs, *stack, s), factors = divide(take(*global_scale, *rhs, s), array(6.0f * 448), s);
        return astype(multiply(unscaled, expand_dims(factors, {-2, -1}, s), s), unscaled.dtype(), s);
      }
    }
  }
  static const auto mlx = original(&gather_qmm);
  return mlx(x, w, scales, biases, lhs, rhs, transpose, group_size, bits, mode, global_scale, sorted, s);
}

// Multiplies by unquantised experts, given as the transpose of a stack of parameters.
array gather_mm(array a, array b, std::optional<array> lhs, std::optional<array> rhs, bool sorted, StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (is_ours(a, s) && is_ours(b, s) && rhs && !lhs && a.ndim() >= 2 && b.ndim() == 3 && is_transpose(b))
    if (const auto stack = plain(b.inputs()[0], a, s); stack && stack->columns() == a.shape(-1)) return experts(a, *rhs, *stack, s);
  static const auto mlx = original(&gather_mm);
  return mlx(a, b, lhs, rhs, sorted, s);
}

}  // namespace mlx::core

// Python calls the following functions through ctypes.

// Sets the bits to which prefill activations are rounded: 16 or 8.
extern "C" void meshinfer_use_prefill_bits(int bits) { narrow_prompts = bits != 16; }

extern "C" void meshinfer_use_narrow_decode(bool is_on) { narrow_decode = is_on; }

extern "C" void meshinfer_use_step_choices(int choices) { step_choices = choices; }

// Interleaves a stack of matrices of GGUF blocks into panels, in place.
extern "C" void meshinfer_interleave(const char* type, char* values, int matrices, int rows, int pitch) {
  const Blocks blocks = quantised_type(type)->blocks;
  constexpr int BAND = 16 * PANEL_ROWS;
  const int bands = (rows + BAND - 1) / BAND;
  Threads::shared().run(matrices * bands, [&](int part) {
    const int first = part % bands * BAND;
    interleave_in_place(blocks, values + ((int64_t)(part / bands) * rows + first) * pitch, pitch, std::min(BAND, rows - first));
  });
}
