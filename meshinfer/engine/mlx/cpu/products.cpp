// MLX's matrix products: quantized_matmul, matmul and addmm with a weight matrix, gated layers, mixtures of experts.
#include <algorithm>
#include <cstring>
#include <numeric>

#include "elementwise.h"
#include "large_arrays.h"
#include "linear.h"
#include "operation.h"
#include "threads.h"

namespace {

using namespace kernels;
using mlx::core::array;

// One matrix of several that are multiplied with the same inputs, and where its result goes.
struct Product {
  Weights weights;
  float* out;
};

std::atomic<bool> has_narrow_prompts{false};
// A step with fewer rows is a batch of decoding sessions or a speculative step. Its inputs always keep 16 bits.
constexpr int PROMPT_ROWS = 32;
constexpr int USUAL_EXPERTS = 8;  // for each token

// Kept by the thread that evaluates graphs, for its next product.
ManyInputs& many_inputs() {
  static thread_local ManyInputs kept;
  return kept;
}

// How many consecutive panels a thread takes, of `panels` in all. It fetches the next one while it multiplies, which matters until
// arithmetic takes most of the time. With more inputs, single panels balance the threads better.
int panels_in_share(int panels, int inputs) { return inputs > 64 ? 1 : std::max(1, panels / (8 * Threads::shared().count())); }

// All matrices have the same columns, bits and group, or all have blocks. An expert gets only some of a prompt's rows.
void multiply(const std::vector<Product>& products, const std::vector<const float*>& x, bool is_of_prompt = false) {
  auto& threads = Threads::shared();
  const int count = (int)x.size();
  const bool is_few = FewInputs::suits(products[0].weights, count);
  int64_t bytes = 0;
  int panels = 0;
  for (const Product& product : products) bytes += product.weights.rows * product.weights.pitch, panels += product.weights.rows / N;
  // Below some 100 KB of weights a second thread costs more than it brings.
  const bool is_small = is_few && (threads.count() == 1 || bytes < 100'000);
  const int64_t share = bytes / (4 * threads.count());  // about four shares for each thread
  struct Share {
    const Product* product;
    int from, to;
  };
  std::vector<Share> shares;
  for (const Product& product : products) {
    const int rows = product.weights.rows;
    const int step = is_small ? rows
                     : is_few ? std::max<int64_t>(64, share / product.weights.pitch / 4 * 4)
                              : N * panels_in_share(panels, count);
    for (int from = 0; from < rows; from += step) shares.push_back({&product, from, std::min(rows, from + step)});
  }
  if (is_few) {
    static thread_local FewInputs kept;
    FewInputs& in = kept;  // named in a lambda, `kept` would be that of the thread that runs it
    in.prepare(products[0].weights, x.data(), count);
    const auto run = [&](int i) {
      const auto& [product, from, to] = shares[i];
      in.multiply(product->weights, from, to, product->out, product->weights.rows);
    };
    if (is_small) for (int i = 0; i < (int)shares.size(); ++i) run(i);
    else threads.run((int)shares.size(), run);
    return;
  }
  const auto gains = [](const Product& each) { return ManyInputs::faster_in_8_bits(each.weights); };
  const bool is_narrow = has_narrow_prompts && (is_of_prompt || count >= PROMPT_ROWS) &&
                         std::all_of(products.begin(), products.end(), gains);
  ManyInputs& in = many_inputs();
  in.each_part(products[0].weights, x.data(), count, is_narrow, [&] {
    threads.run((int)shares.size(), [&](int i) {
      const auto& [product, from, to] = shares[i];
      for (int row = from; row < to; row += N) in.multiply(product->weights, row / N, product->out + row, product->weights.rows);
    });
  });
}

// activation(gate) * up for matrices of the same shape.
void multiply_gated(Gate times, const Weights& gate, const Weights& up, const std::vector<const float*>& x, float* out) {
  const int count = (int)x.size();
  if (FewInputs::suits(gate, count)) {
    std::vector<float> right((size_t)count * up.rows);
    multiply({{gate, out}, {up, right.data()}}, x);
    return times(out, right.data(), out, (int64_t)right.size());
  }
  // Each thread multiplies a panel of both, so that the second product, as large as the first, is never there as a whole.
  const bool gains = ManyInputs::faster_in_8_bits(gate) && ManyInputs::faster_in_8_bits(up);
  ManyInputs& in = many_inputs();
  in.prepare(gate, x.data(), count, 0, gate.columns, has_narrow_prompts && count >= PROMPT_ROWS && gains);
  const int panels = (gate.rows + N - 1) / N, step = panels_in_share(panels, count);
  Threads::shared().run((panels + step - 1) / step, [&](int share) {
    static thread_local std::vector<float> kept;
    kept.resize((size_t)count * N);
    float* const right = kept.data();  // each use of `kept` would look up the thread's storage
    for (int panel = share * step; panel < std::min(panels, (share + 1) * step); ++panel) {
      float* to = out + panel * N;
      in.multiply(gate, panel, to, gate.rows);
      in.multiply(up, panel, right, N);
      for (int m = 0; m < count; ++m, to += gate.rows)
        times(to, right + (size_t)m * N, to, std::min(N, gate.rows - panel * N));
    }
  });
}

Weights weights_of_blocks(Blocks blocks, const array& values) {
  const int rows = values.shape(-2), pitch = values.shape(-1);
  const BlockSize size = size_of(blocks);
  return {rows, pitch / size.bytes * size.weights, 0, 0, Format::f32, values.data<char>(), nullptr, nullptr, pitch, blocks};
}

// A weight matrix among an operation's inputs, or a stack of them: values, and for packed ones scales and biases.
struct Matrix {
  int rows, bits, group;
  std::vector<array> arrays;
  Blocks blocks = Blocks::none;

  // Of the plain weights, or of the scales. Those of one byte are MXFP4's, MXFP8's or NVFP4's.
  Format format() const {
    if (arrays.back().dtype() != mx::uint8) return format_of(arrays.back());
    return bits == 4 && group == 32 ? Format::fp4_scale : Format::small_float_scale;
  }
  int columns() const { return bits ? (int)((int64_t)arrays[0].shape(-1) * 32 / bits) : arrays[0].shape(-1); }
  // Of a stack: the first matrix.
  Weights weights() const {
    if (blocks != Blocks::none) return weights_of_blocks(blocks, arrays[0]);
    Weights w{rows, columns(), bits, group, format(), arrays[0].data<char>()};
    if (bits) w.scales = arrays[1].data<char>(), w.biases = arrays[2].data<char>();
    return w;
  }
  bool is_like(const Matrix& other) const {
    return bits == other.bits && group == other.group && (blocks == Blocks::none) == (other.blocks == Blocks::none) &&
           (format() == Format::small_float_scale) == (other.format() == Format::small_float_scale);
  }
  // Parameters can be read before MLX evaluates the operation that they belong to.
  bool is_stored() const {
    return std::all_of(arrays.begin(), arrays.end(), [](const array& a) { return !a.has_primitive(); });
  }
};

// x times the transpose of a matrix. Products of the same x that are made one after the other, such as queries, keys and
// values, are computed together when the first of them is evaluated; the others then only take their result.
class Linear : public mx::Primitive {
 public:
  struct Together {
    std::uintptr_t input;
    std::vector<Matrix> matrices;
    std::vector<std::optional<mx::allocator::Data>> results;  // empty until the first one is evaluated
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
      if (!together || together->input != x.id() || !together->results.empty() || !together->matrices[0].is_like(matrix))
        last = together = std::make_shared<Together>(Together{x.id(), {}, {}});
      together->matrices.push_back(matrix);
    }
    return array(std::move(shape), type, std::make_shared<Linear>(s, std::move(matrix), std::move(together)),
                 std::move(inputs));
  }

  void eval_cpu(const std::vector<array>& in, std::vector<array>& outs) override {
    array& out = outs[0];
    const bool is_computed = together_ && !together_->results.empty();
    if (is_computed && together_->results[index_]) {
      out.set_data(std::move(*together_->results[index_]));
      together_->results[index_].reset();
      return;
    }
    out.set_data(mx::allocator::malloc(out.nbytes()));
    if (!out.size()) return;
    auto& encoder = mx::cpu::get_command_encoder(stream());
    if (!together_ || is_computed || together_->matrices.size() == 1) {
      const Matrix own{matrix.rows, matrix.bits, matrix.group, {in.begin() + 1, in.end()}, matrix.blocks};
      encoder.dispatch([w = own.weights(), x = Rows(in[0]), result = Result(out)] {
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

// True for a matrix, or a stack of them, that is another array's transpose and not computed yet.
bool is_transpose(const array& a) {
  if (!is_unevaluated(a, "Transpose")) return false;
  std::vector<int> axes = static_cast<const mx::Transpose&>(a.primitive()).state();
  std::swap(axes.back(), axes[axes.size() - 2]);
  return std::is_sorted(axes.begin(), axes.end());
}

// x, if `a` is x * sigmoid(x) and not computed yet; else null.
const array* argument_of_silu(const array& a) {
  const bool is_silu = is_unevaluated(a, "Multiply") && is_unevaluated(a.inputs()[1], "Sigmoid") &&
                       a.inputs()[1].inputs()[0].id() == a.inputs()[0].id();
  return is_silu ? &a.inputs()[0] : nullptr;
}

// x, if `a` is mlx.nn.gelu_approx(x) and not computed yet; else null.
const array* argument_of_gelu(const array& a) {
  if (!is_unevaluated(a, "Multiply")) return nullptr;
  const array *x = operand(&a.inputs()[0], "Multiply", 0.5f), *tangent = operand(&a.inputs()[1], "Add", 1);
  if (!x || !tangent || !is_unevaluated(*tangent, "Tanh")) return nullptr;
  const array* const sum = operand(&tangent->inputs()[0], "Multiply", GELU_SLOPE);
  if (!sum || !is_unevaluated(*sum, "Add") || sum->inputs()[0].id() != x->id()) return nullptr;
  const array* const cube = operand(&sum->inputs()[1], "Multiply", GELU_CUBE);
  return cube && is_unevaluated(*cube, "Power") && cube->inputs()[0].id() == x->id() && is_constant(cube->inputs()[1], 3) ? x : nullptr;
}

// A matrix or a stack in one of MLX's quantised modes; none if the kernels lack its format, or its shapes do not fit.
std::optional<Matrix> packed(const array& w, const array& scales, const std::optional<array>& biases, std::optional<int> group,
                             std::optional<int> bits, const std::string& mode, mx::Stream s) {
  const bool is_affine = mode == "affine";
  const int usual_bits = mode == "mxfp8" ? 8 : 4, usual_group = is_affine ? 64 : mode == "nvfp4" ? 16 : 32;
  const int b = bits.value_or(usual_bits), g = group.value_or(usual_group);
  const bool is_known =
      is_affine ? biases && b >= 1 && b <= 8 && g >= 32 && is_float(scales) && is_float(*biases) && biases->shape() == scales.shape()
                : (mode == "mxfp4" || mode == "mxfp8" || mode == "nvfp4") && !biases && b == usual_bits && g == usual_group &&
                      scales.dtype() == mx::uint8;
  if (!is_known || w.dtype() != mx::uint32 || w.ndim() < 2 || !w.size() || (int64_t)w.shape(-1) * 32 % (b * g)) return std::nullopt;
  mx::Shape of_scales = w.shape();
  of_scales.back() = (int64_t)w.shape(-1) * 32 / (b * g);
  if (scales.shape() != of_scales) return std::nullopt;
  const mx::Dtype type = is_affine ? mx::promote_types(scales.dtype(), biases->dtype()) : mx::uint8;
  const array own = in_order(mx::astype(scales, type, s), s);  // without biases, it takes their place, too
  return Matrix{w.shape(-2), b, g, {in_order(w, s), own, is_affine ? in_order(mx::astype(*biases, type, s), s) : own}};
}

// `w` if it is a float parameter that lies row after row. For float32 inputs `x`, also if `w` is about to be cast from one.
std::optional<Matrix> plain(const array& w, const array& x, mx::Stream s) {
  const bool is_widened = is_unevaluated(w, "AsType") && w.dtype() == mx::float32 && x.dtype() == mx::float32;
  const array& stored = is_widened ? w.inputs()[0] : w;
  if (!is_ours(stored, s) || stored.ndim() < 2 || stored.has_primitive() || !stored.flags().row_contiguous) return std::nullopt;
  return Matrix{stored.shape(-2), 0, 0, {stored}};
}

// The type that `mode` names, if `w` has whole blocks of it for `columns` weights; none if it names a mode of MLX.
Blocks checked_blocks(const array& w, int columns, const std::string& mode) {
  const Blocks blocks = blocks_named(mode);
  if (blocks == Blocks::none) return blocks;
  const BlockSize size = size_of(blocks);
  if (w.dtype() != mx::uint8 || w.ndim() < 2 || columns % size.weights || columns / size.weights * size.bytes != w.shape(-1))
    throw std::invalid_argument("the weights are not " + std::to_string(columns) + " columns in blocks of " + mode);
  return blocks;
}

// x times the matrix itself, not its transpose.
void multiply_untransposed(const Weights& w, const std::vector<const float*>& x, float* out) {
  constexpr int INPUTS = 16 * TILE, COLUMNS = 256;  // of a share; it unpacks its weights and packs its inputs itself
  const int count = (int)x.size(), across = (w.columns + COLUMNS - 1) / COLUMNS;
  Threads::shared().run((count + INPUTS - 1) / INPUTS * across, [&](int share) {
    const int m = share / across * INPUTS, n = share % across * COLUMNS;
    kernels::multiply_untransposed(w, &x[m], std::min(INPUTS, count - m), n, std::min(w.columns, n + COLUMNS), out + (int64_t)m * w.columns);
  });
}

// How a stack of matrices is multiplied.
enum class Use { experts, heads, untransposed_heads };

// Each of x's matrices times the matrix of the stack that `which` names for it.
array experts(const array& x, const array& which, const Matrix& stack, mx::Stream s, Use use = Use::experts) {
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
  const Matrix format{stack.rows, stack.bits, stack.group, {}, stack.blocks};
  return Operation::make("Experts", s, shape, type, std::move(inputs), [=](const std::vector<array>& in, array& out) {
    Matrix own = format;
    own.arrays.assign(in.begin() + 1, in.begin() + 1 + count);
    const auto *from = in[count + 1].data<uint32_t>(), *to = in[count + 2].data<uint32_t>();
    return [=, first = own.weights(), pairs = (int)in[count + 1].size(), x = Rows(in[0]), result = Result(out)] {
      std::vector<float> space, wide;
      float* const out = result.begin(wide);
      const auto all = x.read_all(space);
      std::vector<int> order(pairs), starts;  // expert after expert: its weights are read once for all that chose it
      std::iota(order.begin(), order.end(), 0);
      std::stable_sort(order.begin(), order.end(), [&](int a, int b) { return to[a] < to[b]; });
      for (int i = 0; i < pairs; ++i)
        if (!i || to[order[i]] != to[order[i - 1]]) starts.push_back(i);
      const int chosen = (int)starts.size();
      starts.push_back(pairs);
      const bool is_prompt = use == Use::experts && pairs * each >= PROMPT_ROWS * USUAL_EXPERTS;
      const auto multiply_one = [&](int number) {
        const int i = starts[number], next = starts[number + 1];
        std::vector<const float*> mine;
        for (int k = i; k < next; ++k)
          for (int m = 0; m < each; ++m) mine.push_back(all[(size_t)from[order[k]] * each + m]);
        Weights w = first;
        const int64_t before = (int64_t)to[order[i]] * w.rows, scales = before * w.groups() * bytes(w.format);
        w.values += before * w.pitch;
        if (w.bits) w.scales += scales, w.biases += scales;
        const bool are_neighbours = order[next - 1] - order[i] == next - 1 - i;  // as the results of sorted tokens
        std::vector<float> joined(are_neighbours ? 0 : mine.size() * rows);
        float* const results = are_neighbours ? out + (int64_t)order[i] * each * rows : joined.data();
        if (use == Use::untransposed_heads) multiply_untransposed(w, mine, results);
        else multiply(std::vector<Product>{{w, results}}, mine, is_prompt);
        for (int k = i; k < next && !are_neighbours; ++k)
          std::copy_n(results + (int64_t)(k - i) * each * rows, (int64_t)each * rows, out + (int64_t)order[k] * each * rows);
      };
      // A head's product in a decode step is too small to divide. So threads take whole heads, and the pool runs the parts of
      // each on the thread that has it.
      if (use == Use::heads && pairs / chosen * each <= FewInputs::MOST && first.rows * first.pitch < 500'000)
        Threads::shared().run(chosen, multiply_one);
      else
        for (int number = 0; number < chosen; ++number) multiply_one(number);
      result.end(out);
    };
  });
}

// x times a matrix, or times one for each head, as `matmul` broadcasts them. None for other shapes.
std::optional<array> product(const array& x, const std::optional<Matrix>& matrix, bool transpose, mx::Stream s) {
  if (!matrix || x.shape(-1) != (transpose ? matrix->columns() : matrix->rows)) return std::nullopt;
  const array& w = matrix->arrays[0];
  if (w.ndim() == 2 && transpose) return Linear::make(x, *matrix, s);
  if (w.ndim() > 3 || x.ndim() < 2) return std::nullopt;
  const array which = w.ndim() == 3 ? mx::arange(w.shape(0), mx::uint32, s) : array(0u);
  return experts(x, which, *matrix, s, transpose ? Use::heads : Use::untransposed_heads);
}

}  // namespace

namespace mlx::core {

array quantized_matmul(const array& x, const array& w, const array& scales, const std::optional<array>& biases,
                       bool transpose, std::optional<int> group_size, std::optional<int> bits, const std::string& mode,
                       StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (is_ours(x, s) && transpose && w.ndim() == 2)
    if (const Blocks blocks = checked_blocks(w, x.shape(-1), mode); blocks != Blocks::none)
      return Linear::make(x, {w.shape(0), 0, 0, {in_order(w, s)}, blocks}, s);
  if (is_ours(x, s))
    if (const auto ours = product(x, packed(w, scales, biases, group_size, bits, mode, s), transpose, s)) return *ours;
  static const auto mlx = original(&quantized_matmul);
  return mlx(x, w, scales, biases, transpose, group_size, bits, mode, s);
}

// Blocks become float32, whatever `dtype` says.
array dequantize(const array& w, const array& scales, const std::optional<array>& biases, std::optional<int> group_size,
                 std::optional<int> bits, const std::string& mode, const std::optional<array>& global_scale,
                 std::optional<Dtype> dtype, StreamOrDevice device) {
  const Stream s = to_stream(device);
  const Blocks blocks = blocks_named(mode);
  if (blocks == Blocks::none || s.device != Device::cpu) {
    static const auto mlx = original(&dequantize);
    return mlx(w, scales, biases, group_size, bits, mode, global_scale, dtype, s);
  }
  const BlockSize size = size_of(blocks);
  Shape shape = w.shape();
  shape.back() = shape.back() / size.bytes * size.weights;
  checked_blocks(w, shape.back(), mode);
  return Operation::make("Dequantize", s, std::move(shape), float32, {in_order(w, s)}, [=](const auto& in, array& out) {
    return [=, from = in[0].template data<char>(), to = out.data<float>(), pitch = w.shape(-1), columns = out.shape(-1), rows = in[0].size() / w.shape(-1)] {
      for (size_t row = 0; row < rows; ++row) read_blocks(blocks, from + row * pitch, columns, to + row * columns);
    };
  });
}

// x @ w.T or x @ w, where w is a parameter: multiplied as it lies.
array matmul(const array& a, const array& b, StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (is_ours(a, s) && is_ours(b, s) && b.ndim() >= 2) {
    const bool transpose = is_transpose(b);
    const auto matrix = plain(transpose ? b.inputs()[0] : b, a, s);
    // For float32, MLX's other products need no cast, and come to `blas.cpp`.
    if (matrix && ((transpose && b.ndim() == 2) || matrix->format() != Format::f32))
      if (const auto ours = product(a, matrix, transpose, s)) return *ours;
  }
  static const auto mlx = original(&matmul);
  return mlx(a, b, s);
}

// In activation(gate) * up, the steps of the activation are never computed one by one. Neither are gate and up by themselves
// where they are products of the same input, as in most feed-forward layers.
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
    if (left.is_like(right) && left.is_stored() && right.is_stored())
      return Operation::make("GatedLinear", s, a.shape(), a.dtype(), {gate.inputs()[0]}, [times, left, right](const auto& in, array& out) {
        return [times, left = left.weights(), right = right.weights(), x = Rows(in[0]), result = Result(out)] {
          std::vector<float> space, wide;
          float* const to = result.begin(wide);
          multiply_gated(times, left, right, x.read_all(space), to);
          result.end(to);
        };
      });
  }
  // describe.py reads the first name.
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
    if (const Blocks blocks = checked_blocks(w, x.shape(-1), mode); blocks != Blocks::none)
      return experts(x, *rhs, {w.shape(1), 0, 0, {in_order(w, s)}, blocks}, s);
    const auto stack = packed(w, scales, biases, group_size, bits, mode, s);
    if (stack && stack->columns() == x.shape(-1)) {
      if (!global_scale) return experts(x, *rhs, *stack, s);
      // Each expert's largest weight: it was stored as the largest value of E2M1 times the largest scale of E4M3.
      if (mode == "nvfp4" && global_scale->shape() == Shape{w.shape(0)}) {
        const array unscaled = experts(x, *rhs, *stack, s), factors = divide(take(*global_scale, *rhs, s), array(6.0f * 448), s);
        return astype(multiply(unscaled, expand_dims(factors, {-2, -1}, s), s), unscaled.dtype(), s);
      }
    }
  }
  static const auto mlx = original(&gather_qmm);
  return mlx(x, w, scales, biases, lhs, rhs, transpose, group_size, bits, mode, global_scale, sorted, s);
}

// x with the transposes of a stack of parameters: experts that are not packed.
array gather_mm(array a, array b, std::optional<array> lhs, std::optional<array> rhs, bool sorted, StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (is_ours(a, s) && is_ours(b, s) && rhs && !lhs && a.ndim() >= 2 && b.ndim() == 3 && is_transpose(b))
    if (const auto stack = plain(b.inputs()[0], a, s); stack && stack->columns() == a.shape(-1)) return experts(a, *rhs, *stack, s);
  static const auto mlx = original(&gather_mm);
  return mlx(a, b, lhs, rhs, sorted, s);
}

}  // namespace mlx::core

// The bits to which a prompt's activations are rounded, 16 or 8: for Python, by ctypes.
extern "C" void meshinfer_use_prefill_bits(int bits) { has_narrow_prompts = bits == 8; }
