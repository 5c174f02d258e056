// Convolutions with small weights, as products with a row for each pixel of the output.
//
// 1. Each thread takes its rows in blocks that stay in the cache. It unfolds the windows of a block there, unless they
//    are single pixels, and computes both gradients from one read of the block.
// 2. A library's product copies both factors into its own layout, which takes as long as so little arithmetic. Here
//    only the weight is copied, into panels of two vectors.
// 3. Each thread sums the weight's gradient by itself, so the result does not depend on timing. Windows overlap, so a
//    thread folds the gradients of whole images.
//
// `call` has the channels-last tensors and their sizes. `size` is the side of a filter, and a tap is one position in a
// filter. In a backward, `output` is the output's gradient, and `grad_input` and `grad_weight` receive the gradients.
// With `statistics`, the convolution's input is recomputed by applying a BatchNorm and a ReLU to `input`.
//
// convolution.py is the only caller. Nothing is allocated here.

#include <algorithm>
#include <utility>

#include "convolution.hpp"
#include "panels.hpp"
#include "statistics.hpp"

namespace {

// A shorter block loads and stores the weight's gradient more often, and a longer one leaves the L2 cache.
constexpr int64_t kBlockRows = 96;

// A matrix with any strides.
struct Factor {
  const float* data;
  int64_t row_stride, column_stride;
};

// Walks through the memory that is needed next. A tile fetches a line for each term, whose address need not be valid.
struct Prefetcher {
  const float *next, *end;

  const float* take(int64_t num_lines) {
    return std::exchange(next, next + std::min<int64_t>(num_lines * kCacheLine, end - next));
  }
};

// result = left x right + addend, for at most a panel's columns.
struct Product {
  Factor left, right;  // the columns of the right one are contiguous, as are those of the next two
  Factor addend;       // null, one row for all, or the result itself
  float* result;
  int64_t result_stride, num_rows, num_columns, depth;
};

template <int kRows, int kVectors, bool kIsPartial>
inline void multiply_tile(const Product& product, int64_t first_row, int64_t first_column, Prefetcher& prefetcher) {
  const int64_t count = kIsPartial ? product.num_columns - first_column : kLanes;
  const int64_t row_stride = product.left.row_stride;
  const float* left = product.left.data + first_row * row_stride;
  const float* right = product.right.data + first_column;
  float* result = product.result + first_row * product.result_stride + first_column;
  const float* ahead = prefetcher.take(product.depth);

  Floats sums[kRows][kVectors];
  UNROLLED for (int row = 0; row < kRows; row++) {
    UNROLLED for (int vector = 0; vector < kVectors; vector++) sums[row][vector] = Floats{};
    __builtin_prefetch(result + row * product.result_stride);
  }
#pragma GCC unroll 2
  for (int64_t term = 0; term < product.depth; term++) {
    prefetch_into_second_cache(ahead + term * kCacheLine);
    Floats values[kVectors];
    UNROLLED for (int vector = 0; vector < kVectors; vector++) {
      values[vector] = load(right + term * product.right.row_stride + vector * kLanes, count);
    }
    UNROLLED for (int row = 0; row < kRows; row++) {
      const float factor = left[row * row_stride + term * product.left.column_stride];
      UNROLLED for (int vector = 0; vector < kVectors; vector++) sums[row][vector] += factor * values[vector];
    }
  }

  const Factor addend = product.addend;
  UNROLLED for (int row = 0; row < kRows; row++) {
    UNROLLED for (int vector = 0; vector < kVectors; vector++) {
      const int64_t in_addend = (first_row + row) * addend.row_stride + first_column + vector * kLanes;
      if (addend.data) sums[row][vector] += load(addend.data + in_addend, count);
      store(result + row * product.result_stride + vector * kLanes, sums[row][vector], count);
    }
  }
}

template <int kVectors, bool kIsPartial>
FLATTENED void multiply_columns(const Product product, int64_t column, Prefetcher& ahead) {
  const int64_t rows = product.num_rows;
  int64_t row = 0;
  for (; row + kMaxRows <= rows; row += kMaxRows) {
    multiply_tile<kMaxRows, kVectors, kIsPartial>(product, row, column, ahead);
  }
  for (; row + 4 <= rows; row += 4) multiply_tile<4, kVectors, kIsPartial>(product, row, column, ahead);
  for (; row < rows; row++) multiply_tile<1, kVectors, kIsPartial>(product, row, column, ahead);
}

void multiply_panel(const Product& product, Prefetcher& ahead) {
  if (product.num_columns == kPanel) return multiply_columns<2, false>(product, 0, ahead);
  const int64_t whole = product.num_columns / kLanes * kLanes;
  if (whole) multiply_columns<1, false>(product, 0, ahead);
  if (whole < product.num_columns) multiply_columns<1, true>(product, whole, ahead);
}

// A window has the channels of one tap after those of another.
int64_t window_size(const Call& call) { return call.size * call.size * call.channels; }
bool is_pointwise(const Call& call) { return call.size == 1 && call.stride == 1 && call.padding == 0; }

// The weight is the right factor: of the windows in a forward, and of the output's gradient in a backward.
int64_t weight_depth(const Call& call) { return call.operation == kConvolve ? window_size(call) : call.out_channels; }
int64_t weight_width(const Call& call) { return call.operation == kConvolve ? call.out_channels : window_size(call); }

// The workspace has the weight's panels, and then for each thread a block of windows and a sum, if it needs them.
int64_t size_of_block(const Call& call) {
  return is_pointwise(call) && !call.statistics ? 0 : kBlockRows * window_size(call);
}

int64_t size_of_sum(const Call& call) { return call.grad_weight ? call.out_channels * window_size(call) : 0; }

int64_t offset_of_share(const Call& call, int64_t share) {
  const int64_t panels = weight_depth(call) * round_up(weight_width(call), kPanel);
  return panels + share * round_up(size_of_block(call) + size_of_sum(call), kCacheLine);
}

void pack_weight(const Call& call) {
  const int64_t depth = weight_depth(call), width = weight_width(call), num_taps = call.size * call.size;
  const auto offset_of = [&](int64_t index, bool is_in_window) {
    if (!is_in_window) return index * window_size(call);
    return num_taps == 1 ? index : index % call.channels * num_taps + index / call.channels;
  };
  for_each(call.team, divide_up(width, kPanel), [&](int64_t panel, int64_t) {
    const int64_t first = panel * kPanel, count = std::min(kPanel, width - first);
    int64_t columns[kPanel];
    for (int64_t column = 0; column < count; column++) {
      columns[column] = offset_of(first + column, call.operation != kConvolve);
    }
    for (int64_t term = 0; term < depth; term++) {
      const float* source = call.weight + offset_of(term, call.operation == kConvolve);
      float* target = call.workspace + first * depth + term * kPanel;
      for (int64_t column = 0; column < count; column++) target[column] = source[columns[column]];
    }
  });
}

void multiply_by_weight(const Call& call, const float* left, float* result, int64_t num_rows, Prefetcher ahead) {
  const int64_t depth = weight_depth(call), width = weight_width(call);
  for (int64_t column = 0; column < width; column += kPanel) {
    const Factor panel{call.workspace + column * depth, kPanel, 1};
    const Factor bias{call.bias ? call.bias + column : nullptr, 0, 1};
    const int64_t count = std::min(kPanel, width - column);
    multiply_panel({{left, depth, 1}, panel, bias, result + column, width, num_rows, count, depth}, ahead);
  }
}

// A thread's sum has its rows along the narrower side, since the other one fills vectors better.
bool is_sum_transposed(const Call& call) { return call.out_channels > window_size(call); }

void add_to_sum(const Call& call, const float* windows, const float* gradient, float* sum, int64_t num_rows,
                Prefetcher ahead) {
  Factor narrow{gradient, 1, call.out_channels}, wide{windows, 1, window_size(call)};
  if (is_sum_transposed(call)) std::swap(narrow, wide);
  const int64_t height = narrow.column_stride, width = wide.column_stride;
  for (int64_t column = 0; column < width; column += kPanel) {
    const Factor right{wide.data + column, width, 1}, addend{sum + column, width, 1};
    const int64_t count = std::min(kPanel, width - column);
    multiply_panel({narrow, right, addend, sum + column, width, height, count, num_rows}, ahead);
  }
}

void add_up_sums(const Call& call) {
  const int64_t window = window_size(call), num_taps = call.size * call.size;
  const int64_t output_stride = is_sum_transposed(call) ? 1 : window;
  const int64_t term_stride = is_sum_transposed(call) ? call.out_channels : 1;
  for_each_share(call.team, {0, call.out_channels}, [&](Range outputs, int64_t) {
    for (int64_t output = outputs.begin; output < outputs.end; output++) {
      float* filter = call.grad_weight + output * window;
      std::fill_n(filter, window, 0.f);
      for (int64_t share = 0; share < call.team.num_threads; share++) {
        const float* sum = call.workspace + offset_of_share(call, share) + size_of_block(call) + output * output_stride;
        for (int64_t tap = 0; tap < num_taps; tap++) {
          for (int64_t channel = 0; channel < call.channels; channel++) {
            filter[channel * num_taps + tap] += sum[(tap * call.channels + channel) * term_stride];
          }
        }
      }
    }
  });
}

// Calls work(offset in the block, offset in the images, count) for each run of floats that the two have in common, and
// gap(offset in the block, count) for each that lies in the padding.
template <typename Work, typename Gap>
void for_each_run(const Call& call, Range rows, const Work& work, const Gap& gap) {
  const int64_t channels = call.channels, run = call.size * channels;
  int64_t x = rows.begin % call.out_width, y = rows.begin / call.out_width % call.out_height;
  int64_t image = rows.begin / (call.out_width * call.out_height);
  for (int64_t in_block = 0; in_block < rows.size() * window_size(call);) {
    const int64_t left = x * call.stride - call.padding, top = y * call.stride - call.padding;
    const int64_t first = std::max<int64_t>(0, -left) * channels;
    const int64_t end = std::min(call.size, call.width - left) * channels;
    for (int64_t row = top; row < top + call.size; row++, in_block += run) {
      const bool has_row = 0 <= row && row < call.height;
      if (!has_row || end - first < run) gap(in_block, run);
      const int64_t in_images = ((image * call.height + row) * call.width + left) * channels;
      if (has_row) work(in_block + first, in_images + first, end - first);
    }
    if (++x < call.out_width) continue;
    x = 0;
    y = (y + 1) % call.out_height;
    image += y == 0;
  }
}

// Returns the windows of some rows.
FLATTENED const float* unfold(const Call call, Range rows, float* block) {
  if (call.statistics) {
    const Origin origin{call.statistics, float(call.lowest), float(call.highest)};
    normalize_pixels(origin, call.input + rows.begin * call.channels, block, rows.size(), call.channels);
    return block;
  }
  if (is_pointwise(call)) return call.input + rows.begin * call.channels;
  const auto copy = [=](int64_t in_block, int64_t in_images, int64_t count) {
    for (int64_t index = 0; index < count; index += kLanes) {
      store(block + in_block + index, load(call.input + in_images + index, count - index), count - index);
    }
  };
  for_each_run(call, rows, copy, [=](int64_t in_block, int64_t count) { std::fill_n(block + in_block, count, 0.f); });
  return block;
}

// Adds the gradients of some rows' windows to that of the input.
FLATTENED void fold(const Call call, Range rows, const float* block) {
  const auto add = [=](int64_t in_block, int64_t in_images, int64_t count) {
    for (int64_t index = 0; index < count; index += kLanes) {
      float* total = call.grad_input + in_images + index;
      store(total, load(total, count - index) + load(block + in_block + index, count - index), count - index);
    }
  };
  for_each_run(call, rows, add, [](int64_t, int64_t) {});
}

// Returns the offset in the images below which all windows before a row of the output lie.
int64_t end_of_input(const Call& call, int64_t row) {
  if (is_pointwise(call)) return row * call.channels;
  const int64_t lines = divide_up(row, call.out_width), image = lines / call.out_height, y = lines % call.out_height;
  const int64_t bottom = y ? std::min(call.height, (y - 1) * call.stride + call.size - call.padding) : 0;
  return (image * call.height + bottom) * call.width * call.channels;
}

Prefetcher input_of(const Call& call, Range rows) {
  return {call.input + end_of_input(call, rows.begin), call.input + end_of_input(call, rows.end)};
}

void differentiate(const Call& call, Range rows, Range next, float* block) {
  const float* gradient = call.output + rows.begin * call.out_channels;
  const Prefetcher next_gradient{call.output + next.begin * call.out_channels,
                                 call.output + next.end * call.out_channels};
  if (call.grad_input) {
    float* target = is_pointwise(call) ? call.grad_input + rows.begin * call.channels : block;
    multiply_by_weight(call, gradient, target, rows.size(), call.grad_weight ? input_of(call, rows) : next_gradient);
  }
  if (call.grad_input && !is_pointwise(call)) {
    std::fill(call.grad_input + end_of_input(call, rows.begin), call.grad_input + end_of_input(call, rows.end), 0.f);
    fold(call, rows, block);
  }
  if (call.grad_weight) {
    add_to_sum(call, unfold(call, rows, block), gradient, block + size_of_block(call), rows.size(), next_gradient);
  }
}

void run_share(const Call& call, Range all, int64_t share) {
  float* block = call.workspace + offset_of_share(call, share);
  std::fill_n(block + size_of_block(call), size_of_sum(call), 0.f);
  for (int64_t row = all.begin; row < all.end; row += kBlockRows) {
    const Range rows{row, std::min(all.end, row + kBlockRows)};
    const Range next{rows.end, std::min(all.end, rows.end + kBlockRows)};
    if (call.operation == kConvolve) {
      float* target = call.output + row * call.out_channels;
      multiply_by_weight(call, unfold(call, rows, block), target, rows.size(), input_of(call, next));
    } else {
      differentiate(call, rows, next, block);
    }
  }
}

}  // namespace

// The loader compares this with the size of Python's copy of the structure.
extern "C" int64_t wavelet_blocks_call_size() { return sizeof(Call); }

// Returns how many floats a call needs.
extern "C" int64_t wavelet_blocks_workspace(const Call* call) { return offset_of_share(*call, call->team.num_threads); }

// No size may be zero, and the padding is at most half the window's size. Only single pixels may have statistics.
extern "C" void wavelet_blocks(const Call* call) {
  if (call->operation == kConvolve || call->grad_input) pack_weight(*call);
  const int64_t pixels = call->out_height * call->out_width;
  const int64_t unit = call->grad_input && !is_pointwise(*call) ? pixels : 1;
  for_each_share(call->team, {0, call->images * pixels / unit}, [&](Range units, int64_t share) {
    run_share(*call, {units.begin * unit, units.end * unit}, share);
  });
  if (call->grad_weight) add_up_sums(*call);
}
