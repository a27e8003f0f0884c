// Encodes and decodes the rows of a KV cache. `engine/mlx/caches/kv_format.py` calls these as further modes of MLX's `quantize`.
#include "kv_arrays.h"
#include "threads.h"

using namespace kernels;

namespace {

constexpr int PART = 256;  // rows that a thread takes at once; a decode step seldom has more

mx::array encoded(const mx::array& x, bool is_q8, mx::Stream s) {
  mx::Shape shape = x.shape();
  if (is_q8) shape[3] = q8_row_bytes(shape[3]);
  const auto encode = is_q8 ? encode_q8 : encode_f16;
  const mx::Dtype type = is_q8 ? mx::int8 : mx::float16;
  return Operation::make("EncodeKv", s, shape, type, {x}, [encode](const std::vector<mx::array>& in, mx::array& out) {
    return [encode, rows = Rows(in[0]), to = out.data<char>(), pitch = out.shape(3) * out.itemsize()] {
      const auto run = [&](int part) {
        std::vector<float> space(rows.in_place() ? 0 : rows.length);
        for (int i = part * PART; i < std::min(rows.count, (part + 1) * PART); ++i)
          encode(rows.read(i, space.data()), to + i * pitch, rows.length);
      };
      if (rows.count <= PART) return run(0);
      Threads::shared().run((rows.count + PART - 1) / PART, run);
    };
  });
}

mx::array decoded(const mx::array& stored, mx::Stream s) {
  mx::Shape shape = stored.shape();
  shape[3] = kv_width(stored);
  return Operation::make("DecodeKv", s, shape, mx::float32, {stored}, [shape](const std::vector<mx::array>& in, mx::array& out) {
    return [shape, rows = KvArray(in[0]), to = out.data<float>()] {
      const int heads = shape[1], tokens = shape[2], parts = (tokens + PART - 1) / PART;
      Threads::shared().run(shape[0] * heads * parts, [&](int index) {
        const int pair = index / parts, first = index % parts * PART;
        rows.at(pair / heads, pair % heads).decode(first, std::min(PART, tokens - first), to + ((int64_t)pair * tokens + first) * shape[3]);
      });
    };
  });
}

}  // namespace

namespace mlx::core {

std::vector<array> quantize(const array& x, std::optional<int> group_size, std::optional<int> bits, const std::string& mode,
                            const std::optional<array>& global_scale, StreamOrDevice device) {
  if (mode != "kv_f16" && mode != "kv_q8" && mode != "kv_decode") {
    static const auto mlx = original(&quantize);
    return mlx(x, group_size, bits, mode, global_scale, device);
  }
  const Stream s = to_stream(device);
  const bool is_stored = mode == "kv_decode" && x.dtype() == int8 && x.ndim() == 4 && x.shape(3) > 2;
  if (x.ndim() != 4 || !(is_float(x) || is_stored)) throw std::invalid_argument(mode + " needs keys or values with four axes");
  return {mode == "kv_decode" ? decoded(x, s) : encoded(x, mode == "kv_q8", s)};
}

}  // namespace mlx::core
