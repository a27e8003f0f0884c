// softmax(scale * q k^T + mask) v for one key-value head and the queries that share it, in one pass over the context.
//
// The context is read in blocks of SPAN keys. For each query the largest score, the sum of exponentials and the weighted
// sum of values so far are kept, and rescaled when a block has a larger score (the online softmax of FlashAttention,
// Dao et al. 2022), so scores never take more memory than one block.
//
//   few queries (decode)     keys and values are read once for all queries, and widened in registers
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
  const int seen = std::clamp(query.seen - from, 0, count);
  for (int t = seen; t < count; ++t) scores[t * step] = UNSEEN;
  for (int t = 0; query.mask && t < seen; ++t) {
    const char* at = query.mask + (from + t) * query.mask_step;
    if (!query.mask_is_bool) scores[t * step] += *(const float*)at;
    else if (!*at) scores[t * step] = UNSEEN;
  }
}
inline bool is_masked(const Query& query, int from, int count) {
  if (from + count > query.seen) return true;
  if (!query.mask) return false;
  return !query.mask_is_bool || query.mask_step != 1 || std::memchr(query.mask + from, 0, count);
}

// ---- few queries -------------------------------------------------------------------------------------------------

constexpr int AHEAD_BYTES = 4096;  // how far ahead rows are prefetched
constexpr int MOST_FEW = 32;       // queries of one key-value head

// Calls use(count, m) for the queries in groups of up to four, from the m-th on. `count` is a std::integral_constant.
template <class Use>
__attribute__((always_inline)) inline void in_fours(int queries, const Use& use) {
  int m = 0;
  for (; m + 4 <= queries; m += 4) use(std::integral_constant<int, 4>(), m);
  if (queries - m == 3) use(std::integral_constant<int, 3>(), m);
  if (queries - m == 2) use(std::integral_constant<int, 2>(), m);
  if (queries - m == 1) use(std::integral_constant<int, 1>(), m);
}

constexpr int SCORES_PITCH = SPAN + 16;  // leaves room for a last register of scores

// scores[m][t] = q[m] . k[t]. A few keys at a time serve all queries.
template <class Reader>
__attribute__((noinline)) void score_few(const Query* queries, int how_many, const Reader reader, const char* keys, int64_t pitch,
                                         int count, float* scores) {
  constexpr int KEYS = VECTOR_REGISTERS == 32 ? 4 : 3;
  const int width = reader.width, size = reader.size();
  const int64_t ahead = (AHEAD_BYTES / size + 1) * pitch;
  for (int t = 0; t < count; t += KEYS) {
    const char* k[KEYS];
    for (int i = 0; i < KEYS; ++i) {
      k[i] = keys + std::min(t + i, count - 1) * pitch;
      for (int byte = 0; byte < size; byte += 64) __builtin_prefetch(k[i] + ahead + byte);
    }
    in_fours(how_many, [&](auto group, int first) __attribute__((always_inline)) {
      constexpr int M = group;
      Floats total[M][KEYS] = {};
      int d = 0;
      for (; d + W <= width; d += W) {
        Floats row[KEYS];
        for (int i = 0; i < KEYS; ++i) row[i] = reader.lanes(k[i], d);
        for (int m = 0; m < M; ++m) {
          Floats q = load(queries[first + m].q + d);
          KEEP_IN_REGISTER(q);
          for (int i = 0; i < KEYS; ++i) total[m][i] += row[i] * q;
        }
      }
      for (int m = 0; m < M; ++m) {
        const auto four = sums(total[m][0], total[m][1], total[m][2], total[m][KEYS - 1]);
        std::memcpy(scores + (first + m) * SCORES_PITCH + t, &four, sizeof four);
      }
    });
    for (int d = width / W * W; d < width; ++d)
      for (int m = 0; m < how_many; ++m)
        for (int i = 0; i < KEYS; ++i) scores[m * SCORES_PITCH + t + i] += reader.one(k[i], d) * queries[m].q[d];
  }
}

// out[m] += sum over t of scores[m][t] * v[t]. Values are taken in runs that stay in the first-level cache for all queries.
template <class Reader>
__attribute__((noinline)) void weigh_few(const float* scores, int how_many, const Reader reader, const char* values, int64_t pitch,
                                         int count, float* out) {
  constexpr int RUN = 16, SIDE = VECTOR_REGISTERS == 32 ? 4 : 2;  // registers of a value that fit beside each other
  const int width = reader.width;
  for (int from = 0; from < count; from += RUN, values += RUN * pitch, scores += RUN) {
    const int run = std::min(RUN, count - from);
    const char* ahead = values + RUN * pitch;  // fetched in the order of memory, a part with each row that is read
    const int64_t step = pitch * SIDE * W / width / ((how_many + 3) / 4);
    const auto add = [&](auto side, int d) __attribute__((always_inline)) {
      in_fours(how_many, [&](auto group, int first) __attribute__((always_inline)) {
        constexpr int M = group, S = side;
        Floats total[M][S];
        for (int m = 0; m < M; ++m)
          for (int i = 0; i < S; ++i) total[m][i] = load(out + (first + m) * width + d + i * W);
        const char* row = values;
        for (int t = 0; t < run; ++t, row += pitch, ahead += step) {
          Floats v[S];
          for (int i = 0; i < S; ++i) v[i] = reader.lanes(row, d + i * W);
          for (int byte = 0; byte < S * W * Reader::SIZE; byte += 64) __builtin_prefetch(ahead + byte);
          for (int m = 0; m < M; ++m) {
            const Floats score = all(scores[(first + m) * SCORES_PITCH + t]);
            for (int i = 0; i < S; ++i) total[m][i] += v[i] * score;
          }
        }
        for (int m = 0; m < M; ++m)
          for (int i = 0; i < S; ++i) store(out + (first + m) * width + d + i * W, total[m][i]);
      });
    };
    int d = 0;
    for (; d + SIDE * W <= width; d += SIDE * W) add(std::integral_constant<int, SIDE>(), d);
    for (; d + W <= width; d += W) add(std::integral_constant<int, 1>(), d);
    for (; d < width; ++d)
      for (int t = 0; t < run; ++t) {
        const float v = reader.one(values + t * pitch, d);
        for (int m = 0; m < how_many; ++m) out[m * width + d] += scores[m * SCORES_PITCH + t] * v;
      }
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

// Up to MOST_FEW queries over keys [from, to), a part of the context. Their `mixed` lie one after the other.
inline void attend_few(const Query* queries, int how_many, const Context& keys, const Context& values, int from, int to,
                       Partial* partial) {
  static thread_local std::vector<float> key_space, value_space;
  alignas(64) float scores[MOST_FEW * SCORES_PITCH];
  float* const mixed = partial[0].mixed;
  std::fill_n(mixed, how_many * values.width, 0.0f);
  for (int m = 0; m < how_many; ++m) partial[m].largest = UNSEEN, partial[m].total = 0;
  for (int first = from; first < to; first += SPAN) {
    const int count = std::min(SPAN, to - first);
    keys.with_rows(first, count, key_space, [&](auto reader, const char* rows, int64_t pitch) {
      score_few(queries, how_many, reader, rows, pitch, count, scores);
    });
    for (int m = 0; m < how_many; ++m) {
      float* const mine = scores + m * SCORES_PITCH;
      if (is_masked(queries[m], first, count)) apply_mask(queries[m], first, count, mine, 1);
      const float before = soften(mine, count, partial[m].largest, partial[m].total);
      if (before != 1.0f) for (int d = 0; d < values.width; ++d) mixed[m * values.width + d] *= before;
    }
    values.with_rows(first, count, value_space, [&](auto reader, const char* rows, int64_t pitch) {
      weigh_few(scores, how_many, reader, rows, pitch, count, mixed);
    });
  }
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
#pragma GCC unroll 2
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

  // Takes in keys and values [first, first + span). The values are in strips (`Context::in_strips`).
  __attribute__((noinline)) void attend(int first, int span, const float* k, int64_t key_step, const float* strips) {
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
    Floats tops[2] = {load(largest), load(largest + W)};
    for (t = 0; t < span; ++t) tops[0] = larger(tops[0], load(&scores[t * N])), tops[1] = larger(tops[1], load(&scores[t * N + W]));
    for (int half = 0; half < N; half += W) {
      const Floats top = tops[half / W], old = load(largest + half);
      Floats added{};
      const Floats base = top == UNSEEN ? Floats{} : top;
      for (t = 0; t < span; ++t) {
        const Floats s = load(&scores[(size_t)t * N + half]), e = s == UNSEEN ? Floats{} : exp(s - base);
        store(&scores[(size_t)t * N + half], e), added += e;
      }
      const Floats factor = old == UNSEEN ? Floats{} : exp(old - base);
      store(before + half, factor), store(largest + half, top);
      store(total + half, load(total + half) * factor + added);
    }
    for (int d = 0; d < padded; d += N, strips += SPAN * N) {
      int n = 0;
      for (; n + TILE <= N && n < count; n += TILE) weigh<TILE>(scores, before, n, strips, span, d);
      if (n < count) weigh<N % TILE>(scores, before, n, strips, span, d);
    }
  }

  void finish() const {
    for (int n = 0; n < count; ++n) {
      const float share = total[n] > 0 ? 1 / total[n] : 0.0f;
      for (int d = 0; d < width; ++d) queries[n].out[d] = mixed[(size_t)n * padded + d] * share;
    }
  }

 private:
  // Adds a strip of values to the results of M queries, from the n-th on.
  template <int M>
  void weigh(const float* scores, const float* before, int n, const float* strip, int span, int d) {
    float* const at = &mixed[(size_t)n * padded + d];
    Floats low[M], high[M];
    for (int i = 0; i < M; ++i) low[i] = load(at + i * padded) * before[n + i], high[i] = load(at + i * padded + W) * before[n + i];
    multiply_strided<M>(scores + n, 1, N, strip, N, span, low, high);
    for (int i = 0; i < M; ++i) store(at + i * padded, low[i]), store(at + i * padded + W, high[i]);
  }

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
    int64_t key_step;
    const float* k = keys.read(first, std::min(SPAN, to - first), key_space, key_step);
    const float* v = values.in_strips<N, SPAN>(first, std::min(SPAN, to - first), value_space);
    for (int i = 0; i < used; ++i)
      if (first < panels[i].to) panels[i].attend(first, std::min(SPAN, panels[i].to - first), k, key_step, v);
  }
  for (int i = 0; i < used; ++i) panels[i].finish();
}

}  // namespace kernels
