// Convolutions with one filter for each channel, and their gradients.
//
// 1. A tile has a few pixels of one row and one vector of channels. Each value that it loads serves all of its taps.
// 2. The input's gradient is gathered as the output is, so no two threads write to the same place.
// 3. Both gradients go through the rows together, and so read the output's gradient from memory once.
// 4. If the channels fill no whole number of vectors, the last vector overlaps the one before it.
//
// `call` has the channels-last tensors and their sizes. `size` is the side of a filter, and a tap is one position in a
// filter. In a backward, `output` is the output's gradient, and `grad_input` and `grad_weight` receive the gradients.
// With `statistics`, the convolution's input is recomputed by applying a BatchNorm and a ReLU to `input`.
//
// convolution.py is the only caller. Nothing is allocated here.

#include <algorithm>

#include "convolution.hpp"
#include "statistics.hpp"

namespace {

// The weight's gradient is summed over about so many pixels at a time, so that its rounding stays small.
constexpr int64_t kPixelsPerSum = 2048;
constexpr int64_t kPage = 1024;  // in floats
// Wider tiles leave the filters of size 7 too few registers, and waste more on small images.
constexpr int kTilePixels = 5;

int64_t num_vectors(const Call& call) { return divide_up(call.channels, kLanes); }
int64_t first_channel(const Call& call, int64_t vector) { return std::min(vector * kLanes, call.channels - kLanes); }

// A table has the taps of one vector of channels after those of another. The weight's comes first in the workspace.
int64_t table_size(const Call& call) { return num_vectors(call) * call.size * call.size * kLanes; }
// Each thread has two more, and a window's rows if it normalizes them. A gap keeps its prefetcher from the next one's.
int64_t offset_of_share(const Call& call, int64_t share) {
  const int64_t normalized = call.statistics ? round_up(call.size * call.width * call.channels, kCacheLine) : 0;
  return table_size(call) + kPage + share * (2 * table_size(call) + normalized + kPage);
}

// Calls work(position in a table, position in the weight, whether an earlier vector has it too) for each entry.
template <typename Work>
void for_each_entry(const Call& call, const Work& work) {
  const int64_t num_taps = call.size * call.size;
  for_each_share(call.team, {0, num_vectors(call)}, [&](Range vectors, int64_t) {
    for (int64_t vector = vectors.begin; vector < vectors.end; vector++) {
      const int64_t first = first_channel(call, vector);
      for (int64_t lane = 0; lane < kLanes; lane++) {
        const bool is_repeated = first + lane < vector * kLanes;
        for (int64_t tap = 0; tap < num_taps; tap++) {
          work((vector * num_taps + tap) * kLanes + lane, (first + lane) * num_taps + tap, is_repeated);
        }
      }
    }
  });
}

// One image of a tensor.
struct Plane {
  const float* data;
  int64_t height, width, channels;

  const float* row(int64_t y) const { return data + y * width * channels; }
  bool has_row(int64_t y) const { return uint64_t(y) < uint64_t(height); }
  bool has_column(int64_t x) const { return uint64_t(x) < uint64_t(width); }
};

// The tiles of a row jump from pixel to pixel, which the hardware's prefetcher does not follow. So each of them fetches
// its share of a later row, in the order of memory. The addresses need not be valid.
template <int kPixels>
__attribute__((always_inline)) inline void prefetch_share(const float* row, int64_t x, int64_t channels,
                                                          int64_t channel) {
  const float* share = row + x * channels + channel * kPixels;
  UNROLLED for (int offset = 0; offset < kPixels * kLanes; offset += kCacheLine) {
    prefetch_into_second_cache(share + offset);
  }
}

// Fetches for a tile of the output what the one below it will read first.
template <int kSize, int kStride>
__attribute__((always_inline)) inline void prefetch_input(Plane input, int64_t first_row, int64_t x, int64_t channel) {
  UNROLLED for (int row = kSize; row < kSize + kStride; row++) {
    prefetch_share<kTilePixels * kStride>(input.row(first_row + row), x * kStride, input.channels, channel);
  }
}

// Computes one row of the output from the input, or if it kIsTransposed, one of the input's gradient from the output's.
template <int kSize, int kStride, bool kIsTransposed>
FLATTENED void gather_row(const Call call, const Plane source, int64_t y, float* target) {
  // Each tile must begin where a window does.
  constexpr int kPixels = kIsTransposed ? round_up(kTilePixels, kStride) : kTilePixels;
  constexpr int kColumns = kIsTransposed ? (kPixels + kSize - 2) / kStride + 1 : (kPixels - 1) * kStride + kSize;
  const int64_t width = kIsTransposed ? call.width : call.out_width, channels = call.channels;
  for (int64_t x = kIsTransposed ? -(call.padding % kStride) : 0; x < width; x += kPixels) {
    const int64_t first_column =
        kIsTransposed ? (x + call.padding - (kSize - 1)) / kStride : x * kStride - call.padding;
    for (int64_t vector = 0; vector < num_vectors(call); vector++) {
      const int64_t channel = first_channel(call, vector);
      prefetch_share<kPixels>(target + width * channels, x, channels, channel);
      if (kIsTransposed) {
        prefetch_share<kPixels / kStride>(source.row((y + call.padding) / kStride + 1), x / kStride, channels, channel);
      } else {
        prefetch_input<kSize, kStride>(source, y * kStride - call.padding, x, channel);
      }
      const Floats bias = !kIsTransposed && call.bias ? load(call.bias + channel) : Floats{};
      Floats sums[kPixels];
      UNROLLED for (int pixel = 0; pixel < kPixels; pixel++) sums[pixel] = bias;

      for (int64_t tap_row = kIsTransposed ? (y + call.padding) % kStride : 0; tap_row < kSize;
           tap_row += kIsTransposed ? kStride : 1) {
        const int64_t row =
            kIsTransposed ? (y + call.padding - tap_row) / kStride : y * kStride - call.padding + tap_row;
        if (!source.has_row(row)) continue;
        const float* taps = call.workspace + (vector * kSize + tap_row) * kSize * kLanes;
        const float* values = source.row(row) + channel;
        UNROLLED for (int column = 0; column < kColumns; column++) {
          if (__builtin_expect(!source.has_column(first_column + column), false)) continue;
          const Floats value = load(values + (first_column + column) * channels);
          UNROLLED for (int pixel = 0; pixel < kPixels; pixel++) {
            const int tap = kIsTransposed ? pixel + kSize - 1 - column * kStride : column - pixel * kStride;
            if (0 <= tap && tap < kSize) sums[pixel] += value * load(taps + tap * kLanes);
          }
        }
      }
      UNROLLED for (int pixel = 0; pixel < kPixels; pixel++) {
        if (uint64_t(x + pixel) < uint64_t(width)) store(target + (x + pixel) * channels + channel, sums[pixel]);
      }
    }
  }
}

// Gives one thread the rows of the convolution's input, which it asks for from the top of the first image down.
struct InputRows {
  const Call& call;
  float* normalized;  // the last rows, in a ring
  int64_t num_passed = 0;

  const float* at(int64_t image, int64_t y) {
    const int64_t row = image * call.height + y, row_size = call.width * call.channels;
    if (!call.statistics) return call.input + row * row_size;
    float* slot = normalized + row % call.size * row_size;
    if (row >= num_passed) {
      const Origin origin{call.statistics, float(call.lowest), float(call.highest)};
      normalize_pixels(origin, call.input + row * row_size, slot, call.width, call.channels);
      num_passed = row + 1;
    }
    return slot;
  }
};

// Adds what one row of the output's gradient gives to a table. Its windows' `rows` are null in the padding.
template <int kSize, int kStride>
FLATTENED void add_row(const Call call, const Plane input, const float* const* rows, const Plane gradient, int64_t y,
                       float* table) {
  constexpr int kColumns = (kTilePixels - 1) * kStride + kSize;
  const int64_t channels = call.channels;
  for (int64_t x = 0; x < gradient.width; x += kTilePixels) {
    const int64_t first_column = x * kStride - call.padding;
    for (int64_t vector = 0; vector < num_vectors(call); vector++) {
      const int64_t channel = first_channel(call, vector);
      prefetch_input<kSize, kStride>(input, y * kStride - call.padding, x, channel);
      Floats factors[kTilePixels];
      UNROLLED for (int pixel = 0; pixel < kTilePixels; pixel++) {
        factors[pixel] =
            gradient.has_column(x + pixel) ? load(gradient.row(y) + (x + pixel) * channels + channel) : Floats{};
      }

      for (int64_t tap_row = 0; tap_row < kSize; tap_row++) {
        if (!rows[tap_row]) continue;
        float* taps = table + (vector * kSize + tap_row) * kSize * kLanes;
        const float* values = rows[tap_row] + channel;
        Floats sums[kSize];
        UNROLLED for (int tap = 0; tap < kSize; tap++) sums[tap] = load(taps + tap * kLanes);
        UNROLLED for (int column = 0; column < kColumns; column++) {
          if (__builtin_expect(!input.has_column(first_column + column), false)) continue;
          const Floats value = load(values + (first_column + column) * channels);
          UNROLLED for (int pixel = 0; pixel < kTilePixels; pixel++) {
            const int tap = column - pixel * kStride;
            if (0 <= tap && tap < kSize) sums[tap] += value * factors[pixel];
          }
        }
        UNROLLED for (int tap = 0; tap < kSize; tap++) store(taps + tap * kLanes, sums[tap]);
      }
    }
  }
}

// Takes a row of the output, counted over all images. In a backward, the input's rows at which its windows begin go
// with it.
template <int kSize, int kStride>
void run_row(const Call& call, int64_t row, InputRows& input_rows, float* table) {
  const int64_t image = row / call.out_height, y = row % call.out_height, channels = call.channels;
  const int64_t input_row = call.width * channels, output_row = call.out_width * channels;
  const Plane input{call.input + image * call.height * input_row, call.height, call.width, channels};
  if (call.operation == kConvolve) {
    return gather_row<kSize, kStride, false>(call, input, y, call.output + row * output_row);
  }

  const Plane gradient{call.output + image * call.out_height * output_row, call.out_height, call.out_width, channels};
  if (call.grad_weight) {
    const float* rows[kSize];
    for (int64_t tap_row = 0; tap_row < kSize; tap_row++) {
      const int64_t input_y = y * kStride - call.padding + tap_row;
      rows[tap_row] = input.has_row(input_y) ? input_rows.at(image, input_y) : nullptr;
    }
    add_row<kSize, kStride>(call, input, rows, gradient, y, table);
  }
  const int64_t end = y + 1 == call.out_height ? call.height : (y + 1) * kStride;
  for (int64_t input_y = y * kStride; call.grad_input && input_y < end; input_y++) {
    gather_row<kSize, kStride, true>(call, gradient, input_y,
                                     call.grad_input + (image * call.height + input_y) * input_row);
  }
}

template <int kStride>
auto runner_for(int64_t size) {
  return size == 3 ? run_row<3, kStride> : size == 5 ? run_row<5, kStride> : run_row<7, kStride>;
}

void run_share(const Call& call, Range rows, int64_t share) {
  const auto run = call.stride == 1 ? runner_for<1>(call.size) : runner_for<2>(call.size);
  InputRows input_rows{call, nullptr};
  if (!call.grad_weight) {
    for (int64_t row = rows.begin; row < rows.end; row++) run(call, row, input_rows, nullptr);
    return;
  }
  const int64_t size = table_size(call), rows_per_sum = divide_up(kPixelsPerSum, call.out_width);
  float* total = call.workspace + offset_of_share(call, share);
  float* recent = total + size;
  input_rows.normalized = recent + size;
  std::fill_n(total, size, 0.f);
  for (int64_t first = rows.begin; first < rows.end; first += rows_per_sum) {
    std::fill_n(recent, size, 0.f);
    for (int64_t row = first; row < std::min(rows.end, first + rows_per_sum); row++) run(call, row, input_rows, recent);
    for (int64_t index = 0; index < size; index++) total[index] += recent[index];
  }
}

}  // namespace

// The loader compares this with the size of Python's copy of the structure.
extern "C" int64_t wavelet_depthwise_call_size() { return sizeof(Call); }

// Returns how many floats a call needs.
extern "C" int64_t wavelet_depthwise_workspace(const Call* call) {
  return offset_of_share(*call, call->grad_weight ? call->team.num_threads : 0);
}

// The size is 3, 5 or 7, the stride 1 or 2, and the padding at most half the size. The channels fill at least a vector.
extern "C" void wavelet_depthwise(const Call* call) {
  for_each_entry(
      *call, [&](int64_t in_table, int64_t in_weight, bool) { call->workspace[in_table] = call->weight[in_weight]; });
  const Range all{0, call->images * call->out_height};
  for_each_share(call->team, all, [&](Range rows, int64_t share) { run_share(*call, rows, share); });
  if (!call->grad_weight) return;
  for_each_entry(*call, [&](int64_t in_table, int64_t in_weight, bool is_repeated) {
    if (is_repeated) return;
    float total = 0;
    for (int64_t share = 0; share < call->team.num_threads; share++) {
      total += call->workspace[offset_of_share(*call, share) + in_table];
    }
    call->grad_weight[in_weight] = total;
  });
}
