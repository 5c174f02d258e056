// The product of a few hundred tokens with a weight that comes from main memory.
//
// 1. The sum over the inner dimension is taken in runs, and the weight's columns in panels. One run of one panel is
//    copied into the workspace, where it stays in the L2 cache while all tokens pass by it.
// 2. Meanwhile the next panel is prefetched, so that the arithmetic hides the time of reading the weight.
// 3. A weight's gradient has a transposed left factor. That is copied too, one block of its rows at a time.
// 4. Each element of the result adds its terms in one fixed order. So it depends neither on the number of threads nor
//    on the other tokens.
//
// The interface is plain C, so this needs no header of torch's and runs without the GIL. It allocates nothing.
// native.py is its only caller. It is tuned for AVX-512, but is right wherever GCC or Clang compiles it.

#include <algorithm>
#include <cstdint>

#include "../threads.hpp"
#include "../vectors.hpp"

// result = left x right + addend. All are contiguous. native.py repeats this structure field by field.
struct Call {
  const float* left;    // rows x depth, or depth x rows if it is transposed
  const float* right;   // depth x columns, or columns x depth if it is transposed
  const float* addend;  // null, the result itself, or one row for all
  float* result;        // rows x columns
  float* workspace;     // wavelet_product_workspace() floats for each thread
  int64_t rows, columns, depth, is_left_transposed, is_right_transposed;
  Team team;  // the number of threads, and the OpenMP function that starts them
};

namespace {

// A vector of four floats that needs only the alignment of a single float.
typedef float Four __attribute__((vector_size(16), aligned(4), may_alias));

// A tile of the result has 6 rows of 4 vectors. With its operands, that nearly fills the 32 registers of AVX-512.
constexpr int kTileRows = 6;
constexpr int kTileVectors = 4;
constexpr int64_t kPanelColumns = kTileVectors * kLanes;
// Shorter runs load and store the result more often, and longer ones round more coarsely.
constexpr int64_t kMaxRun = 384;
// A block and a panel take two thirds of the L2 cache. Smaller blocks copy each panel more often.
constexpr int64_t kBlockRows = 384;

constexpr int64_t workspace_size(bool is_left_transposed) {
  return kMaxRun * (kPanelColumns + (is_left_transposed ? kBlockRows : 0));
}

// A rectangle of a factor as it lies in memory.
struct Panel {
  const float* data = nullptr;
  int64_t num_rows = 0, width = 0, stride = 0;
};

Panel panel_at(const Call& call, int64_t first_term, int64_t num_terms, int64_t first_column) {
  const int64_t num_columns = std::min(kPanelColumns, call.columns - first_column);
  if (call.is_right_transposed) {
    return {call.right + first_column * call.depth + first_term, num_columns, num_terms, call.depth};
  }
  return {call.right + first_term * call.columns + first_column, num_terms, num_columns, call.columns};
}

void copy(Panel panel, float* target) {
  for (int64_t row = 0; row < panel.num_rows; row++) {
    std::copy_n(panel.data + row * panel.stride, panel.width, target + row * kPanelColumns);
  }
}

template <int64_t kTargetStride>
inline void transpose_four_by_four(const float* source, int64_t stride, float* target) {
  const auto row = [&](int index) { return *reinterpret_cast<const Four*>(source + index * stride); };
  const auto zip_first = [](Four x, Four y) { return Four{x[0], y[0], x[1], y[1]}; };
  const auto zip_last = [](Four x, Four y) { return Four{x[2], y[2], x[3], y[3]}; };
  const Four even_first = zip_first(row(0), row(2)), even_last = zip_last(row(0), row(2));
  const Four odd_first = zip_first(row(1), row(3)), odd_last = zip_last(row(1), row(3));
  *reinterpret_cast<Four*>(target) = zip_first(even_first, odd_first);
  *reinterpret_cast<Four*>(target + kTargetStride) = zip_last(even_first, odd_first);
  *reinterpret_cast<Four*>(target + 2 * kTargetStride) = zip_first(even_last, odd_last);
  *reinterpret_cast<Four*>(target + 3 * kTargetStride) = zip_last(even_last, odd_last);
}

template <int64_t kTargetStride>
void copy_transposed(Panel panel, float* target) {
  const int64_t rows_in_fours = panel.num_rows / 4 * 4, columns_in_fours = panel.width / 4 * 4;
  // Transpose in strips that are one cache line wide, so that each cache line is used completely while it is loaded.
  for (int64_t strip = 0; strip < columns_in_fours; strip += kCacheLine) {
    for (int64_t row = 0; row < rows_in_fours; row += 4) {
      for (int64_t column = strip; column < std::min(strip + kCacheLine, columns_in_fours); column += 4) {
        const float* source = panel.data + row * panel.stride + column;
        transpose_four_by_four<kTargetStride>(source, panel.stride, target + column * kTargetStride + row);
      }
    }
  }
  for (int64_t row = 0; row < panel.num_rows; row++) {
    for (int64_t column = row < rows_in_fours ? columns_in_fours : 0; column < panel.width; column++) {
      target[column * kTargetStride + row] = panel.data[row * panel.stride + column];
    }
  }
}

// Returns one run of some rows of the left factor, which is first copied to `workspace` if it is transposed.
Panel block_at(const Call& call, int64_t first_row, int64_t num_rows, int64_t first_term, int64_t num_terms,
               float* workspace) {
  if (!call.is_left_transposed) {
    return {call.left + first_row * call.depth + first_term, num_rows, num_terms, call.depth};
  }
  for (int64_t term = 0; term < num_terms; term += kCacheLine) {  // the hardware prefetches only a few rows at once
    const float* source = call.left + (first_term + term) * call.rows + first_row;
    const int64_t count = std::min(kCacheLine, num_terms - term);
    copy_transposed<kMaxRun>({source, count, num_rows, call.rows}, workspace + term);
  }
  return {workspace, num_rows, num_terms, kMaxRun};
}

// Prefetches a panel into the L2 cache, one cache line per call.
class Prefetcher {
 public:
  explicit Prefetcher(Panel panel) : panel_(panel) {}

  void fetch_line() {
    if (row_ == panel_.num_rows) return;
    prefetch_into_second_cache(panel_.data + row_ * panel_.stride + column_);
    column_ += kCacheLine;
    if (column_ >= panel_.width) {
      column_ = 0;
      row_++;
    }
  }

 private:
  Panel panel_;
  int64_t row_ = 0, column_ = 0;
};

// The part of the product that one tile adds in one run.
struct Tile {
  Panel left;
  int64_t first_row, first_column, first_term;
};

// Returns what a tile's sums for one row of the result are added to, or null.
inline const float* addend_of(const Call& call, Tile tile, const float* result) {
  if (tile.first_term || call.addend == call.result) return result;
  return call.addend ? call.addend + tile.first_column : nullptr;
}

inline void multiply_tile(const Call& call, Tile tile, const float* panel, Prefetcher& next) {
  const int64_t num_rows = tile.left.num_rows;
  const int64_t num_columns = std::min(kPanelColumns, call.columns - tile.first_column);
  const float* left[kTileRows];
  float* result[kTileRows];
  for (int64_t row = 0; row < kTileRows; row++) {
    const int64_t existing = std::min(row, num_rows - 1);  // the last tile repeats its last row
    left[row] = tile.left.data + existing * tile.left.stride;
    result[row] = call.result + (tile.first_row + existing) * call.columns + tile.first_column;
    for (int64_t column = 0; column < num_columns; column += kCacheLine) __builtin_prefetch(result[row] + column);
  }

  Floats sums[kTileRows][kTileVectors] = {};
  for (int64_t term = 0; term < tile.left.width; term++) {
    if (term % 2 == 0) next.fetch_line();  // more often would use up the buffers for pending loads
    const float* right = panel + term * kPanelColumns;
    UNROLLED for (int row = 0; row < kTileRows; row++) {
      UNROLLED for (int vector = 0; vector < kTileVectors; vector++) {
        sums[row][vector] += left[row][term] * load(right + vector * kLanes);
      }
    }
  }

  UNROLLED for (int row = 0; row < kTileRows; row++) {
    if (row >= num_rows) break;
    // The last panel may be narrower than a tile. Whole vectors would then overrun the result's row, so the row goes
    // through the temporary buffer `detour`.
    const bool is_narrow = num_columns < kPanelColumns;
    float detour[kPanelColumns];
    const float* addend = addend_of(call, tile, result[row]);
    if (is_narrow && addend) {
      std::fill(std::copy_n(addend, num_columns, detour), detour + kPanelColumns, 0.f);
      addend = detour;
    }
    float* target = is_narrow ? detour : result[row];
    UNROLLED for (int vector = 0; vector < kTileVectors; vector++) {
      const Floats sum = sums[row][vector];
      store(target + vector * kLanes, addend ? load(addend + vector * kLanes) + sum : sum);
    }
    if (is_narrow) std::copy_n(detour, num_columns, result[row]);
  }
}

// Computes one thread's share of the tiles of some rows, which are numbered panel by panel.
void multiply_share(const Call& call, int64_t share, int64_t first_row, int64_t num_rows) {
  float* workspace = call.workspace + share * workspace_size(call.is_left_transposed);
  const int64_t tiles_per_panel = divide_up(num_rows, kTileRows);
  const Range all_tiles{0, tiles_per_panel * divide_up(call.columns, kPanelColumns)};
  const auto [begin, end] = all_tiles.part(share, call.team.num_threads);
  const int64_t run = divide_up(call.depth, divide_up(call.depth, kMaxRun));  // all about equally long
  const auto column_of = [&](int64_t tile) { return tile / tiles_per_panel * kPanelColumns; };
  const auto terms_from = [&](int64_t term) { return std::min(run, call.depth - term); };
  const auto panel_of = [&](int64_t term, int64_t tile) {
    return term < call.depth ? panel_at(call, term, terms_from(term), column_of(tile)) : Panel{};
  };

  for (int64_t term = 0; term < call.depth; term += run) {
    const Panel block = block_at(call, first_row, num_rows, term, terms_from(term), workspace + workspace_size(false));
    for (int64_t tile = begin; tile < end;) {
      const int64_t column = column_of(tile);
      // The columns beyond the last are computed too, and leftovers there could be denormal numbers, which are slow.
      if (column + kPanelColumns > call.columns) std::fill_n(workspace, run * kPanelColumns, 0.f);
      (call.is_right_transposed ? copy_transposed<kPanelColumns> : copy)(panel_of(term, tile), workspace);

      const int64_t panel_end = std::min(end, (tile / tiles_per_panel + 1) * tiles_per_panel);
      Prefetcher next(panel_end < end ? panel_of(term, panel_end) : panel_of(term + run, begin));
      for (; tile < panel_end; tile++) {
        const int64_t row = tile % tiles_per_panel * kTileRows;
        const int64_t tile_rows = std::min<int64_t>(kTileRows, num_rows - row);
        const Panel left{block.data + row * block.stride, tile_rows, block.width, block.stride};
        multiply_tile(call, {left, first_row + row, column, term}, workspace, next);
      }
    }
  }
}

}  // namespace

// The loader compares this with the size of Python's copy of the structure.
extern "C" int64_t wavelet_product_call_size() { return sizeof(Call); }

// Returns how many floats each thread needs.
extern "C" int64_t wavelet_product_workspace(const Call* call) { return workspace_size(call->is_left_transposed); }

// No size of the call may be zero.
extern "C" void wavelet_product(const Call* call) {
  const int64_t block_rows = call->is_left_transposed ? kBlockRows : call->rows;
  for_each(call->team, call->team.num_threads, [&](int64_t share, int64_t) {
    for (int64_t row = 0; row < call->rows; row += block_rows) {
      multiply_share(*call, share, row, std::min(block_rows, call->rows - row));
    }
  });
}
