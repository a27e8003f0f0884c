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

// The last of a matrix's arrays has plain weights, blocks, biases, or the scales of MXFP4.
Format format_of_last(const array& last) { return last.dtype() == mx::uint8 ? Format::fp4_scale : format_of(last); }

// A weight matrix among an operation's inputs: values, and for packed ones scales and biases.
struct Matrix {
  int rows, bits, group;
  std::vector<array> arrays;
  Blocks blocks = Blocks::none;

  Weights weights() const {
    if (blocks != Blocks::none) return weights_of_blocks(blocks, arrays[0]);
    const int columns = bits ? (int)((int64_t)arrays[0].shape(-1) * 32 / bits) : arrays[0].shape(-1);
    Weights w{rows, columns, bits, group, format_of_last(arrays.back()), arrays[0].data<char>()};
    if (bits) w.scales = arrays[1].data<char>(), w.biases = arrays[2].data<char>();
    return w;
  }
  bool is_like(const Matrix& other) const {
    return bits == other.bits && group == other.group && (blocks == Blocks::none) == (other.blocks == Blocks::none);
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

bool can_unpack(const array& x, const array& w, const array& scales, const std::optional<array>& biases, int group,
                int bits, const std::string& mode) {
  return mode == "affine" && biases && bits >= 1 && bits <= 8 && group >= 32 && x.shape(-1) % group == 0 &&
         (int64_t)x.shape(-1) * bits == (int64_t)w.shape(-1) * 32 && is_float(scales) && scales.dtype() == biases->dtype();
}

bool is_mxfp4(const array& x, const array& w, const array& scales, const std::optional<array>& biases,
              std::optional<int> group, std::optional<int> bits, const std::string& mode) {
  mx::Shape of_scales = w.shape();
  of_scales.back() /= 4;
  return mode == "mxfp4" && !biases && group.value_or(32) == 32 && bits.value_or(4) == 4 && w.dtype() == mx::uint32 &&
         x.shape(-1) % 32 == 0 && x.shape(-1) == w.shape(-1) * 8 && scales.dtype() == mx::uint8 && scales.shape() == of_scales;
}

// Values, scales, and the scales again in the place of biases.
std::vector<array> arrays_of_mxfp4(const array& w, const array& scales, mx::Stream s) {
  const array own = in_order(scales, s);
  return {in_order(w, s), own, own};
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

// Each of x's matrices times the expert that `to` names for it. `weights`: values, and for packed ones scales and biases.
array experts(const array& x, const array& which, int rows, int bits, int group, std::vector<array> weights, mx::Stream s,
              Blocks blocks = Blocks::none) {
  const mx::Shape outer(x.shape().begin(), x.shape().end() - 2);
  const int matrices = std::accumulate(outer.begin(), outer.end(), 1, std::multiplies<>());
  const array from = mx::reshape(mx::arange(matrices, mx::uint32, s), outer, s);
  const auto pairs = mx::broadcast_arrays({from, mx::astype(which, mx::uint32, s)}, s);
  const int each = x.shape(-2), columns = x.shape(-1), count = (int)weights.size();
  mx::Shape shape = pairs[0].shape();
  shape.push_back(each), shape.push_back(rows);
  const mx::Dtype type = mx::promote_types(x.dtype(), weights.back().dtype());
  weights.insert(weights.begin(), x);
  for (const array& side : pairs) weights.push_back(mx::contiguous(side, false, s));
  return Operation::make("Experts", s, shape, type, std::move(weights), [=](const std::vector<array>& in, array& out) {
    Weights first{rows, columns, bits, group, format_of_last(in[count]), in[1].data<char>()};
    if (bits) first.scales = in[2].data<char>(), first.biases = in[3].data<char>();
    if (blocks != Blocks::none) first = weights_of_blocks(blocks, in[1]);
    const auto *from = in[count + 1].data<uint32_t>(), *to = in[count + 2].data<uint32_t>();
    return [=, pairs = (int)in[count + 1].size(), x = Rows(in[0]), result = Result(out)] {
      std::vector<float> space, wide, joined;
      float* const out = result.begin(wide);
      const auto all = x.read_all(space);
      std::vector<int> order(pairs);  // expert after expert: its weights are read once for all that chose it
      std::iota(order.begin(), order.end(), 0);
      std::stable_sort(order.begin(), order.end(), [&](int a, int b) { return to[a] < to[b]; });
      const bool is_prompt = pairs * each >= PROMPT_ROWS * USUAL_EXPERTS;
      for (int i = 0, next; i < pairs; i = next) {
        std::vector<const float*> mine;
        for (next = i; next < pairs && to[order[next]] == to[order[i]]; ++next)
          for (int m = 0; m < each; ++m) mine.push_back(all[(size_t)from[order[next]] * each + m]);
        Weights w = first;
        const int64_t expert = to[order[i]], scales = expert * rows * w.groups() * bytes(w.format);
        w.values += expert * rows * w.pitch;
        if (bits) w.scales += scales, w.biases += scales;
        if (order[next - 1] - order[i] == next - 1 - i) {  // their results are neighbours, as those of sorted tokens
          multiply(std::vector<Product>{{w, out + (int64_t)order[i] * each * rows}}, mine, is_prompt);
          continue;
        }
        joined.resize(mine.size() * rows);
        multiply(std::vector<Product>{{w, joined.data()}}, mine, is_prompt);
        for (int k = i; k < next; ++k)
          std::copy_n(joined.data() + (int64_t)(k - i) * each * rows, (int64_t)each * rows, out + (int64_t)order[k] * each * rows);
      }
      result.end(out);
    };
  });
}

}  // namespace

namespace mlx::core {

array quantized_matmul(const array& x, const array& w, const array& scales, const std::optional<array>& biases,
                       bool transpose, std::optional<int> group_size, std::optional<int> bits, const std::string& mode,
                       StreamOrDevice device) {
  const Stream s = to_stream(device);
  const int b = bits.value_or(4), g = group_size.value_or(64);
  if (is_ours(x, s) && transpose && w.ndim() == 2)
    if (const Blocks blocks = checked_blocks(w, x.shape(-1), mode); blocks != Blocks::none)
      return Linear::make(x, {w.shape(0), 0, 0, {in_order(w, s)}, blocks}, s);
  if (is_ours(x, s) && transpose && w.ndim() == 2 && can_unpack(x, w, scales, biases, g, b, mode))
    return Linear::make(x, {w.shape(0), b, g, {in_order(w, s), in_order(scales, s), in_order(*biases, s)}}, s);
  if (is_ours(x, s) && transpose && w.ndim() == 2 && is_mxfp4(x, w, scales, biases, group_size, bits, mode))
    return Linear::make(x, {w.shape(0), 4, 32, arrays_of_mxfp4(w, scales, s)}, s);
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

// x @ w.T, where w is a parameter: multiplied as it lies.
array matmul(const array& a, const array& b, StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (b.ndim() == 2 && is_ours(a, s) && is_ours(b, s) && is_transpose(b)) {
    const array& w = b.inputs()[0];
    if (!w.has_primitive() && w.flags().row_contiguous && a.shape(-1) == w.shape(1) && w.shape(0) == b.shape(1))
      return Linear::make(a, {w.shape(0), 0, 0, {w}}, s);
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
  const int b = bits.value_or(4), g = group_size.value_or(64);
  if (is_ours(x, s) && transpose && rhs && !lhs && w.ndim() == 3 && x.ndim() >= 2)
    if (const Blocks blocks = checked_blocks(w, x.shape(-1), mode); blocks != Blocks::none)
      return experts(x, *rhs, w.shape(1), 0, 0, {in_order(w, s)}, s, blocks);
  if (is_ours(x, s) && transpose && rhs && !lhs && !global_scale && w.ndim() == 3 && x.ndim() >= 2 &&
      can_unpack(x, w, scales, biases, g, b, mode))
    return experts(x, *rhs, w.shape(1), b, g, {in_order(w, s), in_order(scales, s), in_order(*biases, s)}, s);
  if (is_ours(x, s) && transpose && rhs && !lhs && !global_scale && w.ndim() == 3 && x.ndim() >= 2 &&
      is_mxfp4(x, w, scales, biases, group_size, bits, mode))
    return experts(x, *rhs, w.shape(1), 4, 32, arrays_of_mxfp4(w, scales, s), s);
  static const auto mlx = original(&gather_qmm);
  return mlx(x, w, scales, biases, lhs, rhs, transpose, group_size, bits, mode, global_scale, sorted, s);
}

// x with the transposes of a stack of parameters: experts that are not packed.
array gather_mm(array a, array b, std::optional<array> lhs, std::optional<array> rhs, bool sorted, StreamOrDevice device) {
  const Stream s = to_stream(device);
  if (is_ours(a, s) && is_ours(b, s) && rhs && !lhs && a.ndim() >= 2 && b.ndim() == 3 && is_transpose(b)) {
    const array& w = b.inputs()[0];
    if (!w.has_primitive() && w.flags().row_contiguous && w.ndim() == 3 && w.shape(0) == b.shape(0) &&
        w.shape(1) == b.shape(2) && w.shape(2) == b.shape(1) && a.shape(-1) == w.shape(2))
      return experts(a, *rhs, w.shape(1), 0, 0, {w}, s);
  }
  static const auto mlx = original(&gather_mm);
  return mlx(a, b, lhs, rhs, sorted, s);
}

}  // namespace mlx::core

// The bits to which a prompt's activations are rounded, 16 or 8: for Python, by ctypes.
extern "C" void meshinfer_use_prefill_bits(int bits) { has_narrow_prompts = bits == 8; }
