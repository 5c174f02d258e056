// A 3 x 3 convolution of stride 1 and its gradients, by Winograd's algorithm, in a quarter of the multiplications.
//
// 1. The output is cut into tiles of 4 x 4 pixels. A tile's 6 x 6 inputs and each filter are mapped to 36 points. At
//    each point the sum over the channels is a matrix product, and the 36 results are mapped back to the tile.
// 2. The tiles are taken in blocks whose points stay in the cache. With a small weight, each thread has blocks of its
//    own. With a large one, the threads share a block and divide the channels, and the weight's points, which are four
//    times its size, only ever exist in pieces.
// 3. The input's gradient is the same convolution with the weight flipped.
// 4. A window of zeros gives exactly the bias, as it does in a direct sum, or a ReLU behind it would switch on noise.
// 5. The rounding error of a huge value spreads over its tile, and so does an infinity. Both are reported, so that the
//    caller can take a direct sum instead.
//
// winograd.py is the only caller. Nothing is allocated here.

#include <algorithm>
#include <bitset>
#include <cmath>

#include "../threads.hpp"
#include "panels.hpp"
#include "transforms.hpp"

enum Operation : int64_t { kConvolve, kConvolveFlipped, kWeightGradient };

// winograd.py repeats this structure field by field.
struct Call {
  Team team;
  float* workspace;
  Operation operation;
  const float* input;  // images x height x width x in_channels
  float* weight;       // out_channels x in_channels x 3 x 3, with the first two swapped if flipped; or its gradient
  const float* bias;   // may be null
  float* output;       // or its gradient
  int64_t images, height, width, in_channels, out_channels, padding, has_large_weight;
  std::atomic<int64_t> needs_direct_sum;
};

namespace {

constexpr int kTileSide = 4, kPointsSide = 6, kFilterSide = 3;
constexpr int kPoints = kPointsSide * kPointsSide, kTaps = kFilterSide * kFilterSide;
// The input channels of one product. A run of one panel of the weight takes a quarter of the L1 cache.
constexpr int64_t kRun = 64;
// The most tiles in a block. More leave the L2 cache, and fewer read or transform the weight more often.
constexpr int64_t kOwnBlock = 24, kOwnBlockOfGradient = 48, kSharedBlock = 128;
// How many times as large as a window's largest value that of its tile may be. The error is about 1e-6 of the latter.
constexpr float kMaxContrast = 256;
// How far the weight is prefetched. Its rows lie in different pages, across which the hardware does not prefetch.
constexpr int64_t kRowsAhead = 2;

// One flag for each output of a tile, row by row.
using Windows = std::bitset<kTileSide * kTileSide>;

// For each group of kColumns channels and each point, a matrix with `num_rows` rows.
template <int64_t kColumns>
struct Points {
  float* data;
  int64_t num_rows;

  // The extra line keeps the 36 matrices out of each other's sets in the cache.
  int64_t stride() const { return num_rows * kColumns + kCacheLine; }
  int64_t size(int64_t channels) const { return divide_up(channels, kColumns) * kPoints * stride(); }
  float* matrix(int64_t channel, int point) const { return data + (channel / kColumns * kPoints + point) * stride(); }
  float* at(int64_t row, int64_t channel) const { return matrix(channel, 0) + row * kColumns + channel % kColumns; }

  // Return what transform_square needs for one vector of a row.
  auto reader(int64_t row, int64_t channel) const {
    return [first = at(row, channel), step = stride()](int y, int x) {
      return load(first + (y * kPointsSide + x) * step);
    };
  }
  auto writer(int64_t row, int64_t channel) const {
    return [first = at(row, channel), step = stride()](int y, int x, Floats values) {
      store(first + (y * kPointsSide + x) * step, values);
    };
  }
};

template <int64_t kColumns>
int64_t size_of_points(int64_t num_rows, int64_t channels = kColumns) {
  return Points<kColumns>{nullptr, num_rows}.size(channels);
}

// The pixels of one image, counted from the corner of a tile.
template <typename Float>
struct Patch {
  Float* image;
  int64_t height, width, channels, top, left;

  bool has(int y, int x) const { return uint64_t(top + y) < uint64_t(height) && uint64_t(left + x) < uint64_t(width); }
  Float* at(int y, int x) const { return image + ((top + y) * width + left + x) * channels; }

  // Returns the largest magnitude in a square of pixels. A NaN counts as infinite.
  float largest(int y, int x, int side) const {
    const int64_t first = std::max<int64_t>(x, -left);
    const int64_t count = (std::min<int64_t>(x + side, width - left) - first) * channels;
    Integers highest{};
    for (int row = y; row < y + side; row++) {
      for (int64_t index = 0, end = has(row, first) ? count : 0; index < end; index += kLanes) {
        const Integers magnitude = Integers(load(at(row, first) + index, count - index)) & INT32_MAX;
        highest = magnitude > highest ? magnitude : highest;  // as integers they have the same order
      }
    }
    const float value = Floats(largest_in_all_lanes(highest))[0];
    return value == value ? value : INFINITY;
  }
};

// The tiles of a call, which are numbered row by row through all images.
class Tiling {
 public:
  explicit Tiling(const Call& call)
      : call_(call),
        height_(call.height + 2 * call.padding - (kFilterSide - 1)),
        width_(call.width + 2 * call.padding - (kFilterSide - 1)),
        per_row_(divide_up(width_, kTileSide)),
        per_image_(divide_up(height_, kTileSide) * per_row_) {}

  int64_t num_tiles() const { return call_.images * per_image_; }

  // Returns the size that makes blocks of at most `limit` tiles about equal.
  int64_t block_size(int64_t limit) const {
    return round_up(divide_up(num_tiles(), divide_up(num_tiles(), limit)), kRowUnit);
  }

  Patch<const float> input(int64_t tile) const {
    return patch(call_.input, call_.height, call_.width, call_.in_channels, call_.padding, tile);
  }
  Patch<float> output(int64_t tile) const { return patch(call_.output, height_, width_, call_.out_channels, 0, tile); }

 private:
  template <typename Float>
  Patch<Float> patch(Float* all, int64_t height, int64_t width, int64_t channels, int64_t padding, int64_t tile) const {
    const int64_t image = tile / per_image_, within = tile % per_image_;
    const int64_t top = within / per_row_ * kTileSide - padding, left = within % per_row_ * kTileSide - padding;
    return {all + image * height * width * channels, height, width, channels, top, left};
  }

  const Call& call_;
  const int64_t height_, width_, per_row_, per_image_;
};

// `probe` is a sum of results times zero, so it is NaN if any result was not finite, and otherwise zero.
void report_unless_finite(Call& call, Floats probe) {
  for (int lane = 0; lane < kLanes; lane++) {
    if (probe[lane] != 0) call.needs_direct_sum = true;
  }
}

// Fills a row of the points, with zeros up to a whole panel.
template <typename Map, typename Float, int64_t kColumns>
FLATTENED void transform_patch(Patch<Float> patch, Points<kColumns> points, int64_t row) {
  const float* pixels[Map::kFrom][Map::kFrom];
  for (int y = 0; y < Map::kFrom; y++) {
    for (int x = 0; x < Map::kFrom; x++) pixels[y][x] = patch.has(y, x) ? patch.at(y, x) : nullptr;
  }
  const auto transform = [&](int64_t channel, int64_t count) {
    const auto read = [&](int y, int x) {
      if (!pixels[y][x]) return Floats{};
      prefetch_into_second_cache(pixels[y][x] + channel + kTileSide * patch.channels);  // for the next tile
      return load(pixels[y][x] + channel, count);
    };
    transform_square<Map>(read, points.writer(row, channel));
  };
  int64_t channel = 0;
  for (; channel + kLanes <= patch.channels; channel += kLanes) transform(channel, kLanes);
  for (; channel < round_up(patch.channels, kPanel); channel += kLanes) transform(channel, patch.channels - channel);
}

class Convolution {
 public:
  explicit Convolution(Call& call)
      : call_(call),
        tiling_(call),
        block_size_(tiling_.block_size(call.has_large_weight ? kSharedBlock : kOwnBlock)),
        num_runs_(divide_up(call.in_channels, kRun)),
        num_panels_(divide_up(call.out_channels, kPanel)),
        piece_rows_(std::min(kRun, round_up(call.in_channels, kLanes))),
        piece_size_(size_of_points<kPanel>(piece_rows_)),
        inputs_size_(size_of_points<kRun>(block_size_, call.in_channels)),
        sums_size_(size_of_points<kPanel>(block_size_)),
        shared_size_(call.has_large_weight ? inputs_size_ : num_panels_ * num_runs_ * piece_size_),
        own_size_(sums_size_ + (call.has_large_weight ? piece_size_ : inputs_size_)) {}

  int64_t workspace_size() const { return shared_size_ + call_.team.num_threads * own_size_; }

  void run() const {
    const int64_t num_blocks = divide_up(tiling_.num_tiles(), block_size_);
    if (call_.has_large_weight) {
      for (int64_t block = 0; block < num_blocks; block++) run_block(call_.team, 0, block, call_.workspace);
      return;
    }
    for_each(call_.team, num_panels_ * num_runs_, [&](int64_t index, int64_t) {
      const int64_t panel = index / num_runs_, run = index % num_runs_;
      transform_weight(panel, run, piece_of_weight(panel, run, 0));
    });
    for_each(call_.team, num_blocks, [&](int64_t block, int64_t thread) {
      run_block(kThisThread, thread, block, own_memory(thread) + sums_size_);
    });
  }

 private:
  float* own_memory(int64_t thread) const { return call_.workspace + shared_size_ + thread * own_size_; }
  int64_t depth_of(int64_t run) const { return std::min(kRun, call_.in_channels - run * kRun); }

  Points<kPanel> piece_of_weight(int64_t panel, int64_t run, int64_t thread) const {
    if (call_.has_large_weight) return {own_memory(thread) + sums_size_, piece_rows_};
    return {call_.workspace + (panel * num_runs_ + run) * piece_size_, piece_rows_};
  }

  void run_block(Team team, int64_t first_thread, int64_t block, float* memory) const {
    const Range tiles{block * block_size_, std::min((block + 1) * block_size_, tiling_.num_tiles())};
    const Points<kRun> inputs{memory, round_up(tiles.size(), kRowUnit)};
    Windows blank[kSharedBlock];
    for_each_share(team, {0, inputs.num_rows}, [&](Range rows, int64_t) {
      for (int64_t row = rows.begin; row < rows.end; row++) {
        const int64_t tile = std::min(tiles.begin + row, tiles.end - 1);  // surplus rows repeat the last
        transform_patch<InputsToPoints>(tiling_.input(tile), inputs, row);
        blank[row] = inspect(tile);
      }
    });
    if (call_.needs_direct_sum) return;
    for_each(team, num_panels_, [&](int64_t panel, int64_t thread) {
      run_panel(tiles, inputs, panel, first_thread + thread);
    });
    for (int64_t row = 0; row < tiles.size(); row++) {
      if (blank[row].any()) write_bias(tiles.begin + row, blank[row]);
    }
  }

  void run_panel(Range tiles, Points<kRun> inputs, int64_t panel, int64_t thread) const {
    const Points<kPanel> sums{own_memory(thread), inputs.num_rows};
    for (int64_t run = 0; run < num_runs_; run++) {
      const Points<kPanel> weights = piece_of_weight(panel, run, thread);
      if (call_.has_large_weight) transform_weight(panel, run, weights);
      for (int point = 0; point < kPoints; point++) {
        const float* left = inputs.matrix(run * kRun, point);
        const float* right = weights.matrix(0, point);
        multiply<kRun, 1>({left, right, sums.matrix(0, point), sums.num_rows, depth_of(run), run > 0});
      }
    }
    write_outputs(tiles, sums, panel);
  }

  void transform_weight(int64_t panel, int64_t run, Points<kPanel> piece) const {
    if (call_.operation == kConvolveFlipped) {
      transform_flipped_filters(panel, run, piece);
    } else {
      transform_filters(panel, run, piece);
    }
  }

  FLATTENED void transform_filters(int64_t panel, int64_t run, Points<kPanel> piece) const {
    for (int64_t column = 0; column < kPanel; column += kLanes) {
      for (int64_t first_row = 0; first_row < depth_of(run); first_row += kLanes) {
        Floats taps[kLanes * kTaps];  // of kLanes input channels, with an output channel in each lane
        for (int first = 0; first < kLanes * kTaps; first += kLanes) {
          load_transposed(panel * kPanel + column, (run * kRun + first_row) * kTaps + first, taps + first);
        }
        for (int row = 0; row < kLanes; row++) {
          const auto read = [&](int y, int x) { return taps[row * kTaps + y * kFilterSide + x]; };
          transform_square<TapsToPoints>(read, piece.writer(first_row + row, column));
        }
      }
    }
  }

  // Loads a square of the weight, seen as a matrix with a row for each output channel.
  void load_transposed(int64_t first_row, int64_t first_column, Floats* target) const {
    const int64_t width = call_.in_channels * kTaps;
    Floats square[kLanes];
    UNROLLED for (int lane = 0; lane < kLanes; lane++) {
      const int64_t row = std::min(first_row + lane, call_.out_channels - 1);
      square[lane] = load(call_.weight + row * width + first_column, width - first_column);
    }
    records_to_lanes(square);
    UNROLLED for (int lane = 0; lane < kLanes; lane++) target[lane] = square[lane];
  }

  FLATTENED void transform_flipped_filters(int64_t panel, int64_t run, Points<kPanel> piece) const {
    const int64_t width = call_.out_channels * kTaps;
    for (int64_t row = 0; row < depth_of(run); row++) {
      const float* filters = call_.weight + (run * kRun + row) * width;
      for (int64_t column = 0; column < kPanel; column += kLanes) {
        Floats taps[kTaps];
        UNROLLED for (int index = 0; index < kTaps; index++) {
          const int64_t offset = (panel * kPanel + column) * kTaps + index * kLanes;
          prefetch_into_second_cache(filters + kRowsAhead * width + offset);
          taps[index] = load(filters + offset, width - offset);
        }
        records_to_lanes(taps);
        const auto read = [&](int y, int x) { return taps[kTaps - 1 - (y * kFilterSide + x)]; };
        transform_square<TapsToPoints>(read, piece.writer(row, column));
      }
    }
  }

  FLATTENED void write_outputs(Range tiles, Points<kPanel> sums, int64_t panel) const {
    Floats probe{};
    for (int64_t row = 0; row < tiles.size(); row++) {
      const Patch<float> patch = tiling_.output(tiles.begin + row);
      for (int64_t column = 0; column < kPanel; column += kLanes) {
        const int64_t channel = panel * kPanel + column, count = call_.out_channels - channel;
        const Floats bias = call_.bias ? load(call_.bias + channel, count) : Floats{};
        transform_square<PointsToOutputs>(sums.reader(row, column), [&](int y, int x, Floats values) {
          probe += values * 0.f;
          if (!patch.has(y, x)) return;
          prefetch_into_second_cache(patch.at(y, x + kTileSide) + channel);
          store(patch.at(y, x) + channel, values + bias, count);
        });
      }
    }
    report_unless_finite(call_, probe);
  }

  // Returns the windows that hold only zeros, and reports any other that the rest of its tile would drown.
  Windows inspect(int64_t tile) const {
    const Patch<const float> input = tiling_.input(tile);
    const float faintest = input.largest(0, 0, kPointsSide) / kMaxContrast;
    const auto is_clear = [&](int y, int x) { return input.largest(y, x, 1) > faintest; };
    Windows blank;
    if (is_clear(2, 2) && is_clear(2, 3) && is_clear(3, 2) && is_clear(3, 3)) return blank;  // each has one of these
    const Patch<float> output = tiling_.output(tile);
    for (int y = 0; y < kTileSide; y++) {
      for (int x = 0; x < kTileSide && output.has(y, x); x++) {
        if (is_clear(y + 1, x + 1)) continue;
        const float largest = input.largest(y, x, kFilterSide);
        blank[y * kTileSide + x] = largest == 0;
        if (0 < largest && largest < faintest) call_.needs_direct_sum = true;
      }
    }
    return blank;
  }

  void write_bias(int64_t tile, Windows windows) const {
    const Patch<float> output = tiling_.output(tile);
    for (int index = 0; index < kTileSide * kTileSide; index++) {
      if (!windows[index]) continue;
      float* pixel = output.at(index / kTileSide, index % kTileSide);
      for (int64_t channel = 0; channel < output.channels; channel++) {
        pixel[channel] = call_.bias ? call_.bias[channel] : 0.f;
      }
    }
  }

  Call& call_;
  const Tiling tiling_;
  const int64_t block_size_, num_runs_, num_panels_;
  const int64_t piece_rows_, piece_size_;  // a piece of the weight's points has one run of one panel
  const int64_t inputs_size_, sums_size_;
  const int64_t shared_size_, own_size_;  // the workspace has a part for all threads, and then one for each
};

// For a small weight, each thread writes a gradient of its own, and the caller adds those up.
class WeightGradient {
 public:
  explicit WeightGradient(Call& call)
      : call_(call),
        tiling_(call),
        block_size_(tiling_.block_size(call.has_large_weight ? kSharedBlock : kOwnBlockOfGradient)),
        inputs_size_(size_of_points<kPanel>(block_size_, call.in_channels)),
        factors_size_(inputs_size_ + size_of_points<kPanel>(block_size_, call.out_channels)),
        sums_size_(size_of_points<kPanel>(kPanel)) {}

  int64_t workspace_size() const {
    return call_.team.num_threads * sums_size_ + (call_.has_large_weight ? 1 : call_.team.num_threads) * factors_size_;
  }

  void run() const {
    const Range all{0, tiling_.num_tiles()};
    if (call_.has_large_weight) return sum_over(call_.team, all, 0);
    for_each_share(call_.team, all, [&](Range tiles, int64_t share) { sum_over(kThisThread, tiles, share); });
  }

 private:
  void sum_over(Team team, Range tiles, int64_t share) const {
    float* factors = call_.workspace + call_.team.num_threads * sums_size_ + share * factors_size_;
    float* gradient = call_.weight + share * call_.out_channels * call_.in_channels * kTaps;
    const int64_t num_blocks = std::max<int64_t>(1, divide_up(tiles.size(), block_size_));  // no tiles give zeros
    for (int64_t index = 0; index < num_blocks; index++) {
      const Range block = tiles.part(index, num_blocks);
      const Points<kPanel> inputs{factors, block.size()}, outputs{factors + inputs_size_, block.size()};
      for_each_share(team, block, [&](Range part, int64_t) {
        for (int64_t tile = part.begin; tile < part.end; tile++) {
          transform_patch<InputsToPoints>(tiling_.input(tile), inputs, tile - block.begin);
          transform_patch<OutputsToPoints>(tiling_.output(tile), outputs, tile - block.begin);
        }
      });
      for_each(team, divide_up(call_.out_channels, kPanel), [&](int64_t panel, int64_t thread) {
        const Points<kPanel> sums{call_.workspace + (share + thread) * sums_size_, kPanel};
        for (int64_t in_channel = 0; in_channel < call_.in_channels; in_channel += kPanel) {
          for (int point = 0; point < kPoints; point++) {
            const float* left = outputs.matrix(panel * kPanel, point);
            const float* right = inputs.matrix(in_channel, point);
            multiply<1, kPanel>({left, right, sums.matrix(0, point), kPanel, block.size(), false});
          }
          write_filters(sums, gradient, panel * kPanel, in_channel, index > 0);
        }
      });
    }
  }

  FLATTENED void write_filters(Points<kPanel> sums, float* gradient, int64_t out_channel, int64_t in_channel,
                               bool adds) const {
    const int64_t width = call_.in_channels * kTaps;
    Floats probe{};
    for (int64_t row = 0; row < std::min(kPanel, call_.out_channels - out_channel); row++) {
      float* filters = gradient + (out_channel + row) * width;
      for (int64_t column = 0; column < kPanel; column += kLanes) {
        Floats taps[kTaps];
        const auto write = [&](int y, int x, Floats values) { taps[y * kFilterSide + x] = values; };
        transform_square<PointsToTaps>(sums.reader(row, column), write);
        lanes_to_records(taps);
        UNROLLED for (int index = 0; index < kTaps; index++) {
          const int64_t offset = (in_channel + column) * kTaps + index * kLanes;
          prefetch_into_second_cache(filters + kRowsAhead * width + offset);
          probe += taps[index] * 0.f;
          if (adds) taps[index] += load(filters + offset, width - offset);
          store(filters + offset, taps[index], width - offset);
        }
      }
    }
    report_unless_finite(call_, probe);
  }

  Call& call_;
  const Tiling tiling_;
  const int64_t block_size_, inputs_size_, factors_size_, sums_size_;
};

}  // namespace

// The loader compares this with the size of Python's copy of the structure.
extern "C" int64_t wavelet_winograd_call_size() { return sizeof(Call); }

// Returns how many floats a call needs.
extern "C" int64_t wavelet_winograd_workspace(Call* call) {
  if (call->operation == kWeightGradient) return WeightGradient(*call).workspace_size();
  return Convolution(*call).workspace_size();
}

// Neither the input nor the output may be empty.
extern "C" void wavelet_winograd(Call* call) {
  if (call->operation == kWeightGradient) return WeightGradient(*call).run();
  Convolution(*call).run();
}
