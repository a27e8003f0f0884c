// softmax(scale * q k^T + mask) v for one key-value head and the queries that share it, in one pass over the context.
//
// The context is read in blocks of SPAN keys. For each query the largest score, the sum of exponentials and the weighted
// sum of values so far are kept, and rescaled when a block has a larger score (the online softmax of FlashAttention,
// Dao et al. 2022), so scores never take more memory than one block.
//
//   few queries (decode)     keys are widened in registers as they are met: the speed limit is the memory
//   many queries (prefill)   N queries at a time stand side by side in registers; both products are tiles of `linear.h`.
//                            A block of the context is widened once for several such panels of queries
#pragma once
#include <limits>

#include "kv_rows.h"
#include "linear.h"

namespace kernels {

constexpr int SPAN = 256;
constexpr float UNSEEN = -std::numeric_limits<float>::infinity();

// One query: where it is, what it may see and where its result goes.
struct Query {
  const float* q;             // already scaled
  int seen;                   // keys [0, seen) may be seen
  const char* mask = nullptr; // for each key: a bool, or a float32 that is added; null: none
  int64_t mask_step = 0;      // bytes from key to key
  bool mask_is_bool = false;
  float sink = UNSEEN;        // one more score, without a value
  float* out;
};

inline void apply_mask(const Query& query, int from, int count, float* scores, int64_t step) {
  for (int t = 0; t < count; ++t) {
    float& score = scores[t * step];
    if (from + t >= query.seen) {
      score = UNSEEN;
    } else if (query.mask) {
      const char* at = query.mask + (from + t) * query.mask_step;
      if (!query.mask_is_bool) score += *(const float*)at;
      else if (!*at) score = UNSEEN;
    }
  }
}
inline bool is_masked(const Query& query, int from, int count) {
  if (from + count > query.seen) return true;
  if (!query.mask) return false;
  return !query.mask_is_bool || query.mask_step != 1 || std::memchr(query.mask + from, 0, count);
}

// ---- few queries -------------------------------------------------------------------------------------------------

constexpr int AHEAD_BYTES = 4096;  // how far ahead rows are prefetched

// scores[m * SPAN + t] = q[m] . k[t] for up to four keys at a time.
template <int M, class Reader>
inline void score_few(const Query* queries, const Reader reader, const char* keys, int64_t pitch, int count, float* scores) {
  const int width = reader.width, size = reader.size();
  const int64_t ahead = (AHEAD_BYTES / size + 1) * pitch;
  for (int t = 0; t < count; t += 4) {
    const char* k[4];
    for (int i = 0; i < 4; ++i) {
      k[i] = keys + std::min(t + i, count - 1) * pitch;
      for (int byte = 0; byte < size; byte += 64) __builtin_prefetch(k[i] + ahead + byte);
    }
    Floats total[M][4] = {};
    int d = 0;
    for (; d + W <= width; d += W) {
      Floats row[4];
      for (int i = 0; i < 4; ++i) row[i] = reader.lanes(k[i], d);
      for (int m = 0; m < M; ++m) {
        const Floats q = load(queries[m].q + d);
        for (int i = 0; i < 4; ++i) total[m][i] += row[i] * q;
      }
    }
    for (int m = 0; m < M; ++m) {
      auto four = sums(total[m][0], total[m][1], total[m][2], total[m][3]);
      for (int e = d; e < width; ++e)
        for (int i = 0; i < 4; ++i) four[i] += reader.one(k[i], e) * queries[m].q[e];
      std::memcpy(scores + m * SPAN + t, &four, sizeof four);
    }
  }
}

// out[m] += sum over t of scores[m][t] * v[t].
template <int M, class Reader>
inline void weigh_few(const float* scores, const Reader reader, const char* values, int64_t pitch, int count, float* out) {
  constexpr int SIDE = W == 16 ? 4 : 2;  // registers of a value that fit beside each other
  const int width = reader.width;
  int d = 0;
  for (; d + SIDE * W <= width; d += SIDE * W) {
    Floats total[M][SIDE];
    for (int m = 0; m < M; ++m)
      for (int i = 0; i < SIDE; ++i) total[m][i] = load(out + m * width + d + i * W);
    const char* row = values;
    for (int t = 0; t < count; ++t, row += pitch) {
      Floats v[SIDE];
      for (int i = 0; i < SIDE; ++i) {
        v[i] = reader.lanes(row, d + i * W);
        if (i * W * Reader::SIZE % 64 == 0) __builtin_prefetch(row + 64 / Reader::SIZE * pitch + (d + i * W) * Reader::SIZE);
      }
      for (int m = 0; m < M; ++m) {
        const Floats score = all(scores[m * SPAN + t]);
        for (int i = 0; i < SIDE; ++i) total[m][i] += v[i] * score;
      }
    }
    for (int m = 0; m < M; ++m)
      for (int i = 0; i < SIDE; ++i) store(out + m * width + d + i * W, total[m][i]);
  }
  for (; d + W <= width; d += W) {
    Floats total[M];
    for (int m = 0; m < M; ++m) total[m] = load(out + m * width + d);
    for (int t = 0; t < count; ++t) {
      const Floats v = reader.lanes(values + t * pitch, d);
      for (int m = 0; m < M; ++m) total[m] += v * scores[m * SPAN + t];
    }
    for (int m = 0; m < M; ++m) store(out + m * width + d, total[m]);
  }
  for (; d < width; ++d)
    for (int t = 0; t < count; ++t) {
      const float v = reader.one(values + t * pitch, d);
      for (int m = 0; m < M; ++m) out[m * width + d] += scores[m * SPAN + t] * v;
    }
}

// Turns `count` scores into exponentials relative to the largest so far; returns what earlier results are multiplied with.
inline float soften(float* scores, int count, float& largest, float& total) {
  float top = largest;
  Floats tops = all(top);
  int t = 0;
  for (; t + W <= count; t += W) tops = larger(tops, load(scores + t));
  for (int i = 0; i < W; ++i) top = std::max(top, tops[i]);
  for (; t < count; ++t) top = std::max(top, scores[t]);
  if (top == UNSEEN) return std::fill_n(scores, count, 0.0f), 1.0f;
  Floats added{};
  for (t = 0; t + W <= count; t += W) {
    const Floats s = load(scores + t), e = s == UNSEEN ? Floats{} : exp(s - top);
    store(scores + t, e), added += e;
  }
  float rest = sum(added);
  for (; t < count; ++t) rest += scores[t] = std::exp(scores[t] - top);
  const float before = largest == UNSEEN ? 0.0f : std::exp(largest - top);
  total = total * before + rest, largest = top;
  return before;
}

// What is known of a query after a part of its context: `mixed` is not divided by `total` yet.
struct Partial {
  float largest, total;
  float* mixed;
};

// Queries over keys [from, to), a part of the context.
template <int M>
__attribute__((noinline)) void attend_few(const Query* queries, const Context& keys, const Context& values, int from, int to,
                                          Partial* partial) {
  static thread_local std::vector<float> key_space, value_space, mixed;
  alignas(64) float scores[M * SPAN + 4];
  mixed.assign((size_t)M * values.width, 0.0f);
  for (int m = 0; m < M; ++m) partial[m].largest = UNSEEN, partial[m].total = 0;
  for (int first = from; first < to; first += SPAN) {
    const int count = std::min(SPAN, to - first);
    keys.with_rows(first, count, key_space, [&](auto reader, const char* rows, int64_t pitch) __attribute__((noinline)) {
      score_few<M>(queries, reader, rows, pitch, count, scores);
    });
    for (int m = 0; m < M; ++m) {
      float* const mine = scores + m * SPAN;
      if (is_masked(queries[m], first, count)) apply_mask(queries[m], first, count, mine, 1);
      const float before = soften(mine, count, partial[m].largest, partial[m].total);
      if (before != 1.0f) for (int d = 0; d < values.width; ++d) mixed[m * values.width + d] *= before;
    }
    values.with_rows(first, count, value_space, [&](auto reader, const char* rows, int64_t pitch) __attribute__((noinline)) {
      weigh_few<M>(scores, reader, rows, pitch, count, mixed.data());
    });
  }
  for (int m = 0; m < M; ++m) std::copy_n(mixed.data() + m * values.width, values.width, partial[m].mixed);
}
inline void attend_few(const Query* queries, int count, const Context& keys, const Context& values, int from, int to,
                       Partial* partial) {
  for (; count >= 4; count -= 4, queries += 4, partial += 4) attend_few<4>(queries, keys, values, from, to, partial);
  if (count == 3) attend_few<3>(queries, keys, values, from, to, partial);
  if (count == 2) attend_few<2>(queries, keys, values, from, to, partial);
  if (count == 1) attend_few<1>(queries, keys, values, from, to, partial);
}

// A query's result from all parts of its context, `step` apart.
inline void join(const Query& query, const Partial* parts, int count, int step, int width) {
  float largest = query.sink;
  for (int i = 0; i < count; ++i) largest = std::max(largest, parts[i * step].largest);
  std::fill_n(query.out, width, 0.0f);
  if (largest == UNSEEN) return;  // a query that sees nothing gives 0
  float total = query.sink == UNSEEN ? 0.0f : std::exp(query.sink - largest);
  for (int i = 0; i < count; ++i) {
    const Partial& part = parts[i * step];
    if (part.largest == UNSEEN) continue;
    const float factor = std::exp(part.largest - largest);
    total += part.total * factor;
    for (int d = 0; d < width; ++d) query.out[d] += part.mixed[d] * factor;
  }
  for (int d = 0; d < width; ++d) query.out[d] /= total;
}

// ---- many queries ------------------------------------------------------------------------------------------------

// out[m * N + n] = sum over k of a(m, k) * b[k * b_stride + n], where a(m, k) = a[m * row + k * column], for M rows m.
template <int M>
inline void multiply_strided(const float* a, int64_t row, int64_t column, const float* b, int64_t b_stride, int depth,
                             Floats (&low)[M], Floats (&high)[M]) {
  for (int k = 0; k < depth; ++k, a += column, b += b_stride) {
    const Floats b0 = load(b), b1 = load(b + W);
#pragma GCC unroll 12
    for (int m = 0; m < M; ++m) {
      const Floats x = all(a[m * row]);
      low[m] += b0 * x, high[m] += b1 * x;
    }
  }
}

// Up to N queries of one key-value head, and what is known of them after a part of the context.
class QueryPanel {
 public:
  int to;  // reading ends at the last key that any of them may see

  void start(const Query* first, int how_many, int key_width, int value_width) {
    queries = first, count = how_many, depth = key_width, width = value_width, padded = (width + N - 1) / N * N, to = 0;
    turned.assign((size_t)depth * N, 0.0f);
    mixed.assign((size_t)N * padded, 0.0f);
    for (int n = 0; n < N; ++n) largest[n] = UNSEEN, total[n] = 0;
    for (int n = 0; n < count; ++n) {
      for (int d = 0; d < depth; ++d) turned[(size_t)d * N + n] = queries[n].q[d];
      if (queries[n].sink != UNSEEN) largest[n] = queries[n].sink, total[n] = 1;
      to = std::max(to, queries[n].seen);
    }
  }

  // Takes in keys and values [first, first + span).
  __attribute__((noinline)) void attend(int first, int span, const float* k, int64_t key_step, const float* v, int64_t value_step) {
    alignas(64) float scores[SPAN * N], before[N];  // scores: [key][query]
    int t = 0;
    for (; t + TILE <= span; t += TILE) {
      Floats low[TILE] = {}, high[TILE] = {};
      multiply_strided<TILE>(k + t * key_step, key_step, 1, turned.data(), N, depth, low, high);
      for (int i = 0; i < TILE; ++i) store(&scores[(size_t)(t + i) * N], low[i]), store(&scores[(size_t)(t + i) * N + W], high[i]);
    }
    for (; t < span; ++t) {
      Floats low[1] = {}, high[1] = {};
      multiply_strided<1>(k + t * key_step, key_step, 1, turned.data(), N, depth, low, high);
      store(&scores[(size_t)t * N], low[0]), store(&scores[(size_t)t * N + W], high[0]);
    }
    for (int n = 0; n < count; ++n)
      if (is_masked(queries[n], first, span)) apply_mask(queries[n], first, span, &scores[n], N);
    for (int half = 0; half < N; half += W) {
      Floats top = load(largest + half), old = top, added{};
      for (t = 0; t < span; ++t) top = larger(top, load(&scores[(size_t)t * N + half]));
      const Floats base = top == UNSEEN ? Floats{} : top;
      for (t = 0; t < span; ++t) {
        const Floats s = load(&scores[(size_t)t * N + half]), e = s == UNSEEN ? Floats{} : exp(s - base);
        store(&scores[(size_t)t * N + half], e), added += e;
      }
      const Floats factor = old == UNSEEN ? Floats{} : exp(old - base);
      store(before + half, factor), store(largest + half, top);
      store(total + half, load(total + half) * factor + added);
    }
    constexpr int SIDE = 2 * UNIT;
    for (int n = 0; n < count; n += SIDE)
      for (int d = 0; d < width; d += N) {
        Floats low[SIDE], high[SIDE];
        for (int i = 0; i < SIDE; ++i) {
          const float* at = &mixed[(size_t)(n + i) * padded + d];
          low[i] = load(at) * before[n + i], high[i] = load(at + W) * before[n + i];
        }
        if (d + N <= width) {
          multiply_strided<SIDE>(&scores[n], 1, N, v + d, value_step, span, low, high);
        } else {
          for (t = 0; t < span; ++t) {
            float row[N] = {};
            std::copy_n(v + t * value_step + d, width - d, row);
            for (int i = 0; i < SIDE; ++i) low[i] += load(row) * scores[(size_t)t * N + n + i], high[i] += load(row + W) * scores[(size_t)t * N + n + i];
          }
        }
        for (int i = 0; i < SIDE; ++i) {
          float* at = &mixed[(size_t)(n + i) * padded + d];
          store(at, low[i]), store(at + W, high[i]);
        }
      }
  }

  void finish() const {
    for (int n = 0; n < count; ++n) {
      const float share = total[n] > 0 ? 1 / total[n] : 0.0f;
      for (int d = 0; d < width; ++d) queries[n].out[d] = mixed[(size_t)n * padded + d] * share;
    }
  }

 private:
  const Query* queries;
  int count, depth, width, padded;
  std::vector<float> turned, mixed;  // [d][query], [query][d]
  float largest[N], total[N];
};

constexpr int QUERY_PANELS = 8;  // with more, their queries and results leave the processor's second-level cache

// Up to QUERY_PANELS * N queries of one key-value head.
inline void attend_many(const Query* queries, int count, const Context& keys, const Context& values) {
  static thread_local std::vector<float> key_space, value_space;
  static thread_local std::vector<QueryPanel> panels(QUERY_PANELS);
  const int used = (count + N - 1) / N;
  int to = 0;
  for (int i = 0; i < used; ++i) {
    panels[i].start(queries + i * N, std::min(N, count - i * N), keys.width, values.width);
    to = std::max(to, panels[i].to);
  }
  for (int first = 0; first < to; first += SPAN) {
    int64_t key_step, value_step;
    const float* k = keys.read(first, std::min(SPAN, to - first), key_space, key_step);
    const float* v = values.read(first, std::min(SPAN, to - first), value_space, value_step);
    for (int i = 0; i < used; ++i)
      if (first < panels[i].to) panels[i].attend(first, std::min(SPAN, panels[i].to - first), k, key_step, v, value_step);
  }
  for (int i = 0; i < used; ++i) panels[i].finish();
}

}  // namespace kernels
