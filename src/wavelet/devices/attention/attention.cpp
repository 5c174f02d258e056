// Attention in which each query reads one range of keys, forward and backward.
//
// 1. A task is one part of the keys of one head of one sample. A part is so small that it stays in the L2 cache.
//    Tasks add to a query's result in the order of their keys, so that does not depend on the number of threads.
// 2. A task takes its queries in blocks, and scores a block only against the keys that some query in it reads.
// 3. A block's matrices have a row for each key or feature, and a column for each query. So each lane of a vector is
//    one query: the softmax never sums across lanes, and neither lengths nor head sizes need be multiples of anything.
// 4. The backward computes the softmax and the dropout mask again, so nothing of size queries x keys is kept. If
//    the keys have several parts, it needs the forward's output, and each query's largest score and sum of weights.
//
// The interface is plain C, so this needs no header of torch's and runs without the GIL. It allocates nothing.
// native.py is its only caller.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>

#include "../threads.hpp"
#include "../vectors.hpp"

// ---- The interface. native.py repeats these structures field by field. ----

// A tensor of shape (samples, heads, tokens, columns), with strides in elements. Its columns are adjacent.
template <class Element>
struct View {
  Element* data;  // null if the call has no such tensor
  int64_t sample_stride, head_stride, token_stride;
  // Null, or for a packed tensor the row of each token, which is negative if it has none. `sample_stride` is then that
  // of this table, and `token_stride` that of the rows.
  const int64_t* packed_rows;

  bool has_row(int64_t sample, int64_t token) const {
    return !packed_rows || packed_rows[sample * sample_stride + token] >= 0;
  }

  Element* row(int64_t sample, int64_t head, int64_t token) const {
    if (packed_rows) return data + head * head_stride + packed_rows[sample * sample_stride + token] * token_stride;
    return data + sample * sample_stride + head * head_stride + token * token_stride;
  }
};

struct Call {
  View<const float> query, key, value;
  View<const int32_t> ranges;   // two columns: a query's first key, and the one after its last
  View<const uint8_t> allowed;  // zero for the keys inside a range that are hidden all the same
  View<const float> bias;       // added to the scores
  View<float> output;           // a backward has it only together with the statistics
  View<float> statistics;       // only with several parts; two columns: a query's largest score and sum of weights
  View<const float> output_gradient;
  View<float> query_gradient;
  View<float> key_gradient, value_gradient;  // for each head of the queries; the caller sums those of a group
  View<float> bias_gradient;                 // optional, and filled with zeros by the caller
  int64_t num_samples, num_heads, heads_per_group, num_queries, num_keys, key_size, value_size;
  int64_t keys_per_part;
  // Counters that make the parts write their results in order, or null with a single part. The caller passes a zero
  // for each query of each head of each sample.
  int32_t* turns;
  float scale;
  float gain;           // the factor of the weights that dropout keeps
  uint32_t drop_below;  // a weight is dropped if its random number is below this
  uint64_t seed;
  float* workspace;  // wavelet_attention_workspace() floats for each thread
  Team team;
};

namespace {

// ---- Vectors ----

typedef uint32_t Bits __attribute__((vector_size(4 * kLanes)));

constexpr float kInfinity = std::numeric_limits<float>::infinity();

inline Floats splat(float value) { return value - Floats{}; }

inline float dot(const float* first, const float* second, int64_t size) {
  Floats sums = {};
  int64_t index = 0;
  for (; index + kLanes <= size; index += kLanes) sums += load(first + index) * load(second + index);
  float sum = 0;
  for (int lane = 0; lane < kLanes; lane++) sum += sums[lane];
  for (; index < size; index++) sum += first[index] * second[index];
  return sum;
}

// e^x for x <= 0, as 2^n e^r with a whole n and |r| <= ln(2) / 2. NaN stays NaN.
inline Floats exponential(Floats x) {
  // Smaller weights than e^-64 change no sum, and their products would be denormal numbers, which are slow.
  constexpr float kNegligible = -64;
  // Adding this rounds to a whole number, and leaves that with the bias of a float's exponent in the lowest bits.
  constexpr float kRounder = (3 << 22) + 127;
  constexpr int kMantissaBits = 23;
  constexpr double kLn2 = 0.6931471805599453;
  constexpr float kLn2Head = 45426.0 / 65536;  // it has so few bits that its product with n is exact
  constexpr float kLn2Tail = kLn2 - kLn2Head;

  const Floats rounded = x * float(1 / kLn2) + kRounder;
  const Floats n = rounded - kRounder;
  const Floats r = x - n * kLn2Head - n * kLn2Tail;
  Floats series = splat(1.f / 5040);  // Taylor's, whose next term is below a tenth of a float's rounding
  for (float coefficient : {1.f / 720, 1.f / 120, 1.f / 24, 1.f / 6, 1.f / 2, 1.f, 1.f}) {
    series = series * r + coefficient;
  }
  const Floats power_of_two = (Floats)((Bits)rounded << kMantissaBits);
  return x < kNegligible ? Floats{} : series * power_of_two;
}

// ---- Dropout. problem.py computes the same numbers. ----

// The number at `index` in the SplitMix64 sequence of a seed. Each query and each key of a task has one as its tag.
inline uint32_t random_tag(uint64_t seed, uint64_t index) {
  uint64_t bits = seed + (index + 1) * 0x9e3779b97f4a7c15u;
  bits = (bits ^ (bits >> 30)) * 0xbf58476d1ce4e5b9u;
  bits = (bits ^ (bits >> 27)) * 0x94d049bb133111ebu;
  return bits >> 32;
}

// The random numbers of some queries' weights for one key. The multipliers are those of MurmurHash3's finalizer.
inline Bits random_numbers(Bits query_tags, uint32_t key_tag) {
  const Bits bits = (query_tags ^ key_tag) * 0x85ebca6bu;
  return (bits ^ (bits >> 16)) * 0xc2b2ae35u;
}

// ---- Matrix products ----

// A tile of the result has 6 rows of 2 vectors. With its operands, that fills the 16 registers of AVX2.
constexpr int kTileRows = 6;
constexpr int kTileColumns = 2 * kLanes;
// Long sums are taken in runs of so many terms, which keeps the operands in the L1 cache and the rounding small.
constexpr int64_t kRun = 64;

// The left factor is read one number at a time, so it may have any strides.
struct Left {
  const float* data;
  int64_t row_stride, column_stride;

  Left from(int64_t row, int64_t column) const {
    return {data + row * row_stride + column * column_stride, row_stride, column_stride};
  }
};

// A matrix in the workspace, whose width is a multiple of kTileColumns.
struct Matrix {
  float* data;
  int64_t width;

  float* row(int64_t index) const { return data + index * width; }
  Matrix from(int64_t index, int64_t column = 0) const { return {row(index) + column, width}; }
  Left as_left() const { return {data, width, 1}; }
  Left transposed() const { return {data, 1, width}; }
};

struct Sizes {
  int64_t rows, columns, depth;
};

enum class Write { kReplace, kAdd };

template <int kRows>
inline void multiply_tile(Left left, Matrix right, Matrix result, int64_t depth, Write write) {
  Floats sums[kRows][2] = {};
  for (int64_t term = 0; term < depth; term++) {
    const Floats first = load(right.row(term));
    const Floats second = load(right.row(term) + kLanes);
    UNROLLED for (int row = 0; row < kRows; row++) {
      const float factor = *left.from(row, term).data;
      sums[row][0] += factor * first;
      sums[row][1] += factor * second;
    }
  }
  UNROLLED for (int row = 0; row < kRows; row++) {
    float* target = result.row(row);
    if (write == Write::kAdd) {
      sums[row][0] += load(target);
      sums[row][1] += load(target + kLanes);
    }
    store(target, sums[row][0]);
    store(target + kLanes, sums[row][1]);
  }
}

// Multiplies the next rows of `left`, as many as make a good tile, and returns their number.
template <int kRows>
inline int multiply_rows(Left left, Matrix right, Matrix result, Sizes sizes, Write write) {
  if constexpr (kRows > 1) {
    // A tile of two rows has too few independent sums to keep the processor busy, so eight rows make two of four.
    const bool would_leave_two = kRows == kTileRows && sizes.rows == kRows + 2;
    if (sizes.rows < kRows || would_leave_two) {
      return multiply_rows<std::max(1, kRows - 2)>(left, right, result, sizes, write);
    }
  }
  for (int64_t column = 0; column < sizes.columns; column += kTileColumns) {
    multiply_tile<kRows>(left, right.from(0, column), result.from(0, column), sizes.depth, write);
  }
  return kRows;
}

// Writes left x right to `result`. Its columns are computed up to the next multiple of kTileColumns.
void multiply(Left left, Matrix right, Matrix result, Sizes sizes, Write write = Write::kReplace) {
  for (int64_t term = 0; term < sizes.depth; term += kRun) {
    const int64_t depth = std::min(kRun, sizes.depth - term);
    for (int64_t row = 0; row < sizes.rows;) {
      const Sizes remaining = {sizes.rows - row, sizes.columns, depth};
      row += multiply_rows<kTileRows>(left.from(row, term), right.from(term), result.from(row), remaining, write);
    }
    write = Write::kAdd;
  }
}

// ---- One thread's memory ----

// The queries of a block. More would score more keys in vain beside a causal mask's diagonal, and fewer would load and
// store the gradients of the keys and values more often.
constexpr int kBlock = 32;
static_assert(kBlock % kTileColumns == 0);

struct Workspace {
  Matrix keys, values;  // copies, since rows that lie far apart would compete for a few sets of the cache
  Matrix key_tags;      // of the dropout; one row of 32-bit integers
  Matrix queries;       // features x queries, times the scale
  Matrix weights;       // keys x queries: first the scores, and then their softmax
  Matrix result;        // features x queries: the output, or the gradient of the queries

  // Only a backward has these.
  Matrix output_gradients = {};                           // features x queries
  Matrix query_rows = {}, output_gradient_rows = {};      // queries x features
  Matrix weight_gradients = {};                           // keys x queries: first of the weights, then of the scores
  Matrix key_gradients = {}, value_gradients = {};        // keys x features

  int64_t num_floats = 0;

  // With null for `memory`, it only counts.
  Workspace(const Call& call, float* memory) {
    const auto take = [&](int64_t rows, int64_t columns) {
      const Matrix matrix = {memory ? memory + num_floats : nullptr, round_up(columns, kTileColumns)};
      num_floats += rows * matrix.width;
      return matrix;
    };
    const int64_t num_keys = call.keys_per_part;
    keys = take(num_keys, call.key_size);
    values = take(num_keys, call.value_size);
    key_tags = take(1, num_keys);
    queries = take(call.key_size, kBlock);
    weights = take(num_keys, kBlock);
    result = take(std::max(call.key_size, call.value_size), kBlock);
    if (call.output_gradient.data) {
      output_gradients = take(call.value_size, kBlock);
      query_rows = take(kBlock, call.key_size);
      output_gradient_rows = take(kBlock, call.value_size);
      weight_gradients = take(num_keys, kBlock);
      key_gradients = take(num_keys, call.key_size);
      value_gradients = take(num_keys, call.value_size);
    }
  }
};

// ---- One part of the keys of one head of one sample ----

// The keys from `begin` up to the one before `end`.
struct Keys {
  int32_t begin = 0, end = 0;

  bool is_empty() const { return begin >= end; }
  int64_t size() const { return end - begin; }

  // Grows to the smallest range that also covers another.
  void cover(Keys other) {
    if (other.is_empty()) return;
    *this = is_empty() ? other : Keys{std::min(begin, other.begin), std::max(end, other.end)};
  }

  Keys within(Keys other) const { return {std::max(begin, other.begin), std::min(end, other.end)}; }
};

struct Block {
  int64_t first_query = 0;
  int num_queries = 0;
  int num_columns = 0;  // up to the last query that reads a key, and then on to the end of its tile
  Keys keys;           // of the part that any of its queries reads. Row 0 of the weights belongs to the first.
  int32_t turn = -1;    // how many tasks write its results before this one; negative if this one writes none
  int32_t begins[kBlock] = {}, ends[kBlock] = {};
  uint32_t tags[kBlock] = {};

  bool reads_keys(int column) const { return begins[column] < ends[column]; }
};

class Task {
 public:
  // The index runs through all heads before it reaches their next parts, so that tasks seldom wait for their turns.
  Task(const Call& call, const Workspace& space, int64_t index)
      : call_(call),
        space_(space),
        head_index_(index % (call.num_samples * call.num_heads)),
        part_index_(index / (call.num_samples * call.num_heads)),
        sample_(head_index_ / call.num_heads),
        head_(head_index_ % call.num_heads),
        first_tag_(head_index_ * (call.num_queries + call.num_keys)) {
    part_.begin = part_index_ * call.keys_per_part;
    part_.end = std::min(part_.begin + call.keys_per_part, call.num_keys);
    for (int64_t query = 0; query < call_.num_queries; query++) read_keys_.cover(range_of(query).within(part_));
    copy_keys_and_values();
  }

  void forward() const {
    for_each_block([&](const Block& block) {
      float largest[kBlock] = {}, totals[kBlock] = {};
      if (!block.keys.is_empty()) {
        score(block);
        for (int column = 0; column < block.num_columns; column += kLanes) {
          store(largest + column, hide_and_find_largest(block, column));
          store(totals + column, weigh(block, column, load(largest + column)));
        }
        const Left values = from_key(space_.values, block.keys.begin).transposed();
        multiply(values, space_.weights, space_.result, {call_.value_size, block.num_columns, block.keys.size()});
      }
      in_turn(block, [&] {
        for (int column = 0; column < block.num_queries; column++) {
          write_output(block, column, largest[column], totals[column]);
        }
      });
    });
  }

  void backward() const {
    for (const Matrix& sums : {space_.key_gradients, space_.value_gradients}) {
      if (!read_keys_.is_empty()) std::fill_n(from_key(sums, read_keys_.begin).data, read_keys_.size() * sums.width, 0.f);
    }
    for_each_block([&](const Block& block) {
      if (!block.keys.is_empty()) differentiate(block);
      in_turn(block, [&] {
        for (int column = 0; column < block.num_queries; column++) {
          write_result(block, column, call_.query_gradient, call_.key_size, call_.scale, 1);
        }
      });
    });
    write_sums(space_.key_gradients, call_.key_gradient, call_.key_size);
    write_sums(space_.value_gradients, call_.value_gradient, call_.value_size);
  }

 private:
  Keys range_of(int64_t query) const {
    const int32_t* range = call_.ranges.row(sample_, head_, query);
    return {range[0], range[1]};
  }

  // Returns a matrix that has a row for each key of the part, from one key on.
  Matrix from_key(Matrix matrix, int64_t key) const { return matrix.from(key - part_.begin); }

  void copy_keys_and_values() const {
    const int64_t group = head_ / call_.heads_per_group;
    for (int64_t key = read_keys_.begin; key < read_keys_.end; key++) {
      float* key_copy = from_key(space_.keys, key).data;
      float* value_copy = from_key(space_.values, key).data;
      if (call_.key.has_row(sample_, key)) {
        std::copy_n(call_.key.row(sample_, group, key), call_.key_size, key_copy);
        std::copy_n(call_.value.row(sample_, group, key), call_.value_size, value_copy);
      } else {  // it lies between the ranges of two queries
        std::fill_n(key_copy, call_.key_size, 0.f);
        std::fill_n(value_copy, call_.value_size, 0.f);
      }
      const uint32_t tag = random_tag(call_.seed, first_tag_ + call_.num_queries + key);
      std::memcpy(space_.key_tags.data + (key - part_.begin), &tag, sizeof tag);
    }
  }

  // Visits the blocks to whose results this task contributes. With several parts the last comes first, since under a
  // causal mask all parts have that one.
  template <class Visit>
  void for_each_block(Visit visit) const {
    const int64_t last = (call_.num_queries - 1) / kBlock * kBlock;
    for (int64_t offset = 0; offset <= last; offset += kBlock) {
      const Block block = block_at(call_.turns ? last - offset : offset);
      if (block.turn >= 0) visit(block);
    }
  }

  Block block_at(int64_t first_query) const {
    Block block;
    block.first_query = first_query;
    block.num_queries = std::min<int64_t>(kBlock, call_.num_queries - first_query);
    Keys in_all_parts;
    for (int column = 0; column < block.num_queries; column++) {
      const Keys whole = range_of(first_query + column), range = whole.within(part_);
      in_all_parts.cover(whole);
      if (range.is_empty()) continue;
      block.keys.cover(range);
      block.begins[column] = range.begin;
      block.ends[column] = range.end;
      block.tags[column] = random_tag(call_.seed, first_tag_ + first_query + column);
      block.num_columns = round_up(column + 1, kTileColumns);
    }
    if (in_all_parts.is_empty()) in_all_parts = {0, 1};  // the first part writes its zeros
    if (!in_all_parts.within(part_).is_empty()) block.turn = part_index_ - in_all_parts.begin / call_.keys_per_part;
    return block;
  }

  // Writes a block's results after the earlier parts have. Their tasks were started before this one, so they will.
  template <class WriteResults>
  void in_turn(const Block& block, WriteResults write) const {
    if (!call_.turns) return write();
    int32_t* turn = call_.turns + head_index_ * call_.num_queries + block.first_query;
    while (__atomic_load_n(turn, __ATOMIC_ACQUIRE) != block.turn) yield_to_other_threads();
    write();
    __atomic_store_n(turn, block.turn + 1, __ATOMIC_RELEASE);
  }

  // Copies a block's rows of a tensor into the columns of a matrix. A query that reads no key gets zeros.
  void read_columns(const Block& block, View<const float> source, int64_t size, float factor, Matrix target) const {
    std::fill(target.row(0), target.row(size), 0.f);
    for (int column = 0; column < block.num_queries; column++) {
      if (!block.reads_keys(column)) continue;
      const float* row = source.row(sample_, head_, block.first_query + column);
      for (int64_t feature = 0; feature < size; feature++) target.row(feature)[column] = factor * row[feature];
    }
  }

  // The same into the rows of a matrix.
  void read_rows(const Block& block, View<const float> source, int64_t size, float factor, Matrix target) const {
    std::fill(target.row(0), target.row(block.num_columns), 0.f);
    for (int column = 0; column < block.num_queries; column++) {
      if (!block.reads_keys(column)) continue;
      const float* row = source.row(sample_, head_, block.first_query + column);
      for (int64_t feature = 0; feature < size; feature++) target.row(column)[feature] = factor * row[feature];
    }
  }

  // Writes one column of the result, times a factor, to its query's row of a tensor. What earlier parts have left there
  // is added, with a factor of its own.
  void write_result(const Block& block, int column, View<float> target, int64_t size, float factor,
                    float of_earlier) const {
    if (!target.has_row(sample_, block.first_query + column)) return;
    float* row = target.row(sample_, head_, block.first_query + column);
    const float* result = space_.result.data + column;
    if (!block.reads_keys(column)) {
      if (!block.turn) std::fill_n(row, size, 0.f);
    } else if (!block.turn) {
      for (int64_t feature = 0; feature < size; feature++) row[feature] = factor * result[feature * kBlock];
    } else {
      for (int64_t feature = 0; feature < size; feature++) {
        row[feature] = of_earlier * row[feature] + factor * result[feature * kBlock];
      }
    }
  }

  // Writes a query's output, given the largest score and the sum of the weights in this part.
  void write_output(const Block& block, int column, float largest, float total) const {
    float earlier_total = 0, rescaled = 1;
    if (call_.statistics.data) {
      float* statistics = call_.statistics.row(sample_, head_, block.first_query + column);
      if (block.turn && statistics[1] != 0) {  // the weights of both must be relative to the same score
        if (total == 0) return;
        const float of_both = std::max(largest, statistics[0]);
        earlier_total = statistics[1] * std::exp(statistics[0] - of_both);
        rescaled = std::exp(largest - of_both);
        total = earlier_total + rescaled * total;
        largest = of_both;
      }
      statistics[0] = largest;
      statistics[1] = total;
    }
    const float inverse = total == 0 ? 0 : 1 / total;
    write_result(block, column, call_.output, call_.value_size, call_.gain * inverse * rescaled, earlier_total * inverse);
  }

  // Copies the gradients of the keys or values to a tensor. Those that no query reads are zero.
  void write_sums(Matrix sums, View<float> target, int64_t size) const {
    for (int64_t key = part_.begin; key < part_.end; key++) {
      if (!target.has_row(sample_, key)) continue;
      float* row = target.row(sample_, head_, key);
      if (read_keys_.begin <= key && key < read_keys_.end) {
        std::copy_n(from_key(sums, key).data, size, row);
      } else {
        std::fill_n(row, size, 0.f);
      }
    }
  }

  // Calls visit(entry of the tensor, entry of the matrix) for each key that each query of a block reads.
  template <class Element, class Visit>
  void for_each_pair(const Block& block, View<Element> tensor, Matrix matrix, Visit visit) const {
    if (!tensor.data) return;
    for (int column = 0; column < block.num_queries; column++) {
      Element* row = tensor.row(sample_, head_, block.first_query + column);
      for (int64_t key = block.begins[column]; key < block.ends[column]; key++) {
        visit(row[key], matrix.row(key - block.keys.begin)[column]);
      }
    }
  }

  // Fills the weights with the scores. Those outside a query's range are still to be hidden.
  void score(const Block& block) const {
    read_columns(block, call_.query, call_.key_size, call_.scale, space_.queries);
    const Left keys = from_key(space_.keys, block.keys.begin).as_left();
    multiply(keys, space_.queries, space_.weights, {block.keys.size(), block.num_columns, call_.key_size});
    for_each_pair(block, call_.bias, space_.weights, [](float bias, float& score) { score += bias; });
    for_each_pair(block, call_.allowed, space_.weights, [](uint8_t is_allowed, float& score) {
      score = is_allowed ? score : -kInfinity;
    });
  }

  // Hides the scores outside the ranges of one vector of queries, and returns what their softmax must subtract.
  Floats hide_and_find_largest(const Block& block, int column) const {
    const Integers begins = load<Integers>(block.begins + column);
    const Integers ends = load<Integers>(block.ends + column);
    Floats largest = splat(-kInfinity);
    float* entry = space_.weights.data + column;
    for (int32_t key = block.keys.begin, end = block.keys.end; key < end; key++, entry += kBlock) {
      const Floats scores = ((begins <= key) & (key < ends)) ? load(entry) : splat(-kInfinity);
      store_all_lanes(entry, scores);
      largest = scores > largest ? scores : largest;
    }
    return largest == -kInfinity ? Floats{} : largest;  // a query that sees nothing gets zeros from torch, and no NaN
  }

  // Takes the softmax of one vector of queries, short of the division, and returns its divisor.
  // For each key it calls use(offset in the block's matrices, weights, which of them dropout keeps). What that returns
  // is summed in `used`.
  template <class Use>
  Floats softmax(const Block& block, int column, Floats largest, Floats& used, Use use) const {
    const Bits query_tags = load<Bits>(block.tags + column);
    const uint32_t drop_below = call_.drop_below;
    const float* scores = space_.weights.data;
    const float* key_tags = space_.key_tags.data + (block.keys.begin - part_.begin);
    Floats total = {};
    for (int64_t start = 0; start < block.keys.size(); start += kRun) {
      Floats total_of_run = {}, used_of_run = {};
      for (int64_t row = start, end = std::min(start + kRun, block.keys.size()); row < end; row++) {
        const int64_t offset = row * kBlock + column;
        const Floats weights = exponential(load(scores + offset) - largest);
        Integers is_kept = ~Integers{};
        if (drop_below) is_kept = random_numbers(query_tags, load<uint32_t>(key_tags + row)) >= drop_below;
        total_of_run += weights;
        used_of_run += use(offset, weights, is_kept);
      }
      total += total_of_run;
      used += used_of_run;
    }
    return total;
  }

  // Turns the scores of one vector of queries into weights, short of the division, and returns its divisor.
  Floats weigh(const Block& block, int column, Floats largest) const {
    float* entries = space_.weights.data;
    Floats unused = {};
    return softmax(block, column, largest, unused, [=](int64_t offset, Floats weights, Integers is_kept) {
      store(entries + offset, is_kept ? weights : Floats{});
      return Floats{};
    });
  }

  // What the backward of a softmax must know of all keys, for one vector of queries.
  struct Sums {
    Floats largest = {}, total = {}, mean_gradient = {};
  };

  // Returns the Sums from the forward's results. The mean gradient of the weights is the output times its gradient.
  Sums sums_of_all_parts(const Block& block, int column) const {
    Sums sums;
    for (int lane = 0; lane < kLanes; lane++) {
      if (!block.reads_keys(column + lane)) continue;
      const int64_t query = block.first_query + column + lane;
      const float* statistics = call_.statistics.row(sample_, head_, query);
      const float* gradient = call_.output_gradient.row(sample_, head_, query);
      sums.largest[lane] = statistics[0];
      sums.total[lane] = statistics[1];
      sums.mean_gradient[lane] = dot(call_.output.row(sample_, head_, query), gradient, call_.value_size) / call_.gain;
    }
    return sums;
  }

  // Turns the scores of one vector of queries into weights, and the gradients of those into the gradients of the
  // scores. For a softmax p whose gradient is g, that is p (g - sum(p g)).
  void differentiate_softmax(const Block& block, int column) const {
    float* entries = space_.weights.data;
    float* gradients = space_.weight_gradients.data;
    const bool has_parts = call_.statistics.data;
    Sums sums = {hide_and_find_largest(block, column)};
    if (has_parts) sums = sums_of_all_parts(block, column);
    const auto keep = [=](int64_t offset, Floats weights, Integers is_kept) {
      const Floats gradient = is_kept ? load(gradients + offset) : Floats{};
      store_all_lanes(gradients + offset, gradient);
      store(entries + offset, is_kept ? weights : -weights);  // the sign saves drawing the mask again below
      return weights * gradient;
    };
    Floats weighted_sum = {};
    const Floats total_of_part = softmax(block, column, sums.largest, weighted_sum, keep);
    const Floats total = has_parts ? sums.total : total_of_part;
    const Floats inverse = total == 0 ? Floats{} : 1 / total;
    const Floats mean = has_parts ? sums.mean_gradient : weighted_sum * inverse;
    const Floats factor = call_.gain * inverse;
    for (int64_t offset = column, end = block.keys.size() * kBlock; offset < end; offset += kBlock) {
      const Floats signed_weights = factor * load(entries + offset);
      const Integers is_dropped = signed_weights < 0;
      store(entries + offset, is_dropped ? Floats{} : signed_weights);
      store(gradients + offset, (is_dropped ? -signed_weights : signed_weights) * (load(gradients + offset) - mean));
    }
  }

  // Leaves the gradient of a block's queries in the result, and adds to those of its keys and values.
  void differentiate(const Block& block) const {
    const int64_t first_key = block.keys.begin, num_keys = block.keys.size(), num_columns = block.num_columns;
    const int64_t key_size = call_.key_size, value_size = call_.value_size;
    const Matrix gradients = space_.weight_gradients;

    score(block);
    read_columns(block, call_.output_gradient, value_size, 1, space_.output_gradients);
    const Left values = from_key(space_.values, first_key).as_left();
    multiply(values, space_.output_gradients, gradients, {num_keys, num_columns, value_size});
    for (int column = 0; column < num_columns; column += kLanes) differentiate_softmax(block, column);
    for_each_pair(block, call_.bias_gradient, gradients,
                  [](float& grad_bias, float grad_score) { grad_bias = grad_score; });

    const Left keys = from_key(space_.keys, first_key).transposed();
    multiply(keys, gradients, space_.result, {key_size, num_columns, num_keys});

    read_rows(block, call_.query, key_size, call_.scale, space_.query_rows);
    const Matrix key_sums = from_key(space_.key_gradients, first_key);
    multiply(gradients.as_left(), space_.query_rows, key_sums, {num_keys, key_size, num_columns}, Write::kAdd);

    read_rows(block, call_.output_gradient, value_size, 1, space_.output_gradient_rows);
    const Matrix value_sums = from_key(space_.value_gradients, first_key);
    const Left weights = space_.weights.as_left();
    multiply(weights, space_.output_gradient_rows, value_sums, {num_keys, value_size, num_columns}, Write::kAdd);
  }

  const Call& call_;
  const Workspace& space_;
  const int64_t head_index_;  // among the heads of all samples
  const int64_t part_index_, sample_, head_;
  const uint64_t first_tag_;  // the index of its first query's tag. Those of its keys follow those of its queries.
  Keys part_;
  Keys read_keys_;  // those of the part that any query reads
};

}  // namespace

// The loader compares this with the size of Python's copy of the structure.
extern "C" int64_t wavelet_attention_call_size() { return sizeof(Call); }

// Returns how many floats each thread of a call needs.
extern "C" int64_t wavelet_attention_workspace(const Call* call) { return Workspace(*call, nullptr).num_floats; }

// Runs the backward if the call has an output's gradient, and otherwise the forward.
extern "C" void wavelet_attention(const Call* call) {
  const int64_t num_tasks = call->num_samples * call->num_heads * divide_up(call->num_keys, call->keys_per_part);
  const int64_t floats_per_thread = wavelet_attention_workspace(call);
  for_each(call->team, num_tasks, [&](int64_t index, int64_t thread) {
    const Workspace space(*call, call->workspace + thread * floats_per_thread);
    const Task task(*call, space, index);
    if (call->output_gradient.data) {
      task.backward();
    } else {
      task.forward();
    }
  });
}
