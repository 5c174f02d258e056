// Operators that slide a square window over each channel by itself: max pooling, and the unfolding that turns a 3 x 3
// convolution into a matrix product.
//
// 1. Each pixel that is written gathers from the pixels that it is linked with, in the backward too. So no two threads
//    write to the same place, and nothing must be cleared first. Only folding scatters, with a thread for each image.
// 2. Pooling keeps one byte for each output, where torch keeps eight and the whole input.
//
// sliding_windows.py is the only caller. Nothing is allocated here.

#include <algorithm>

#include "../threads.hpp"
#include "../vectors.hpp"

enum Operation : int64_t { kPool, kDifferentiatePool, kUnfold, kFold };

// sliding_windows.py repeats this structure field by field.
struct Call {
  Team team;
  float* workspace;
  Operation operation;
  const float* input;   // images x height x width x channels
  float* output;        // or its gradient
  uint8_t* winners;     // the tap of each maximum, with the channels rounded up to kCacheLine
  float* grad_input;    // the gradient of the input; null in a forward
  int64_t images, height, width, channels, out_height, out_width, size, stride, padding;
};

namespace {

constexpr int kUnfoldedTaps = 9;

int64_t padded_channels(const Call& call) { return round_up(call.channels, kCacheLine); }

// Along one side: the positions at the other end of the operator that one position is linked with, and by which taps.
struct Span {
  int64_t first, first_tap, tap_step, count;
};

Span inputs_of(const Call& call, int64_t output, int64_t num_inputs) {
  const int64_t start = output * call.stride - call.padding, first = std::max<int64_t>(0, start);
  return {first, first - start, 1, std::min(num_inputs, start + call.size) - first};
}

// The stride is 1 or 2, so a shift can take the place of a slow division.
Span outputs_of(const Call& call, int64_t input, int64_t num_outputs) {
  const int64_t padded = input + call.padding, shift = call.stride - 1;
  const int64_t first = std::max<int64_t>(0, padded - call.size + call.stride) >> shift;
  return {first, padded - first * call.stride, -call.stride, std::min(num_outputs, (padded >> shift) + 1) - first};
}

struct Links {
  Span vertical, horizontal;
  int64_t first_pixel, width, size;
};

// Calls work(pixel, tap) row by row. kCount is the number of links along both sides, or 0 if that is not known.
template <int kCount, typename Work>
inline void for_each_link(const Links& links, const Work& work) {
  for (int64_t y = 0; y < (kCount ? kCount : links.vertical.count); y++) {
    const int64_t tap_row = links.vertical.first_tap + y * links.vertical.tap_step;
    for (int64_t x = 0; x < (kCount ? kCount : links.horizontal.count); x++) {
      const int64_t tap_column = links.horizontal.first_tap + x * links.horizontal.tap_step;
      work(links.first_pixel + y * links.width + x, tap_row * links.size + tap_column);
    }
  }
}

// For some rows of the output, or in a backward of the input, calls work(pixel, channel, count, visit_links).
template <bool kIsBackward, typename Work>
FLATTENED void for_each_vector(const Call& call, Range rows, const Work work) {
  const auto span_of = kIsBackward ? outputs_of : inputs_of;
  const int64_t height = kIsBackward ? call.height : call.out_height, width = kIsBackward ? call.width : call.out_width;
  const int64_t other_height = kIsBackward ? call.out_height : call.height;
  const int64_t other_width = kIsBackward ? call.out_width : call.width;
  const int64_t channels = call.channels;
  for (int64_t row = rows.begin; row < rows.end; row++) {
    const Span vertical = span_of(call, row % height, other_height);
    const int64_t other_row = row / height * other_height + vertical.first;
    for (int64_t x = 0; x < width; x++) {
      const Span horizontal = span_of(call, x, other_width);
      const Links links{vertical, horizontal, other_row * other_width + horizontal.first, other_width, call.size};
      const auto visit_nine = [&](const auto& visit) { for_each_link<3>(links, visit); };
      const auto visit_any = [&](const auto& visit) { for_each_link<0>(links, visit); };
      const int64_t pixel = row * width + x;
      int64_t channel = 0;
      if (vertical.count == 3 && horizontal.count == 3) {  // the usual case is unrolled
        for (; channel + kLanes <= channels; channel += kLanes) work(pixel, channel, kLanes, visit_nine);
      }
      for (; channel + kLanes <= channels; channel += kLanes) work(pixel, channel, kLanes, visit_any);
      if (channel < channels) work(pixel, channel, channels - channel, visit_any);
    }
  }
}

// As in torch, the first maximum wins, or else the last NaN.
void pool(const Call& call, Range rows) {
  const int64_t padded = padded_channels(call);
  for_each_vector<false>(call, rows, [=](int64_t pixel, int64_t channel, int64_t count, const auto& visit_links) {
    Floats highest{};
    Integers winner = Integers{} - 1;
    visit_links([&](int64_t other, int64_t tap) {
      const Floats value = load(call.input + other * call.channels + channel, count);
      const Integers wins = (winner < 0) | (value > highest) | (value != value);
      highest = wins ? value : highest;
      winner = wins ? Integers{} + int32_t(tap) : winner;
    });
    store(call.output + pixel * call.channels + channel, highest, count);
    store_bytes(call.winners + pixel * padded + channel, winner);
  });
}

void differentiate_pool(const Call& call, Range rows) {
  const int64_t padded = padded_channels(call);
  for_each_vector<true>(call, rows, [=](int64_t pixel, int64_t channel, int64_t count, const auto& visit_links) {
    Floats sum{};
    visit_links([&](int64_t other, int64_t tap) {
      const Floats gradient = load(call.output + other * call.channels + channel, count);
      sum += load_bytes(call.winners + other * padded + channel) == int32_t(tap) ? gradient : Floats{};
    });
    store(call.grad_input + pixel * call.channels + channel, sum, count);
  });
}

// Each pixel of the output gets its window in the order of a weight's row: the taps of one channel after another.
void unfold(const Call& call, Range rows) {
  for_each_vector<false>(call, rows, [=](int64_t pixel, int64_t channel, int64_t count, const auto& visit_links) {
    Floats taps[kUnfoldedTaps] = {};
    visit_links([&](int64_t other, int64_t tap) {
      taps[tap] = load(call.input + other * call.channels + channel, count);
    });
    lanes_to_records(taps);
    float* window = call.output + (pixel * call.channels + channel) * kUnfoldedTaps;
    UNROLLED for (int index = 0; index < kUnfoldedTaps; index++) {
      store(window + index * kLanes, taps[index], count * kUnfoldedTaps - index * kLanes);
    }
  });
}

// The backward of `unfold`, for one image.
void fold(const Call& call, int64_t image) {
  const int64_t image_size = call.height * call.width * call.channels;
  std::fill_n(call.grad_input + image * image_size, image_size, 0.f);
  const Range rows{image * call.out_height, (image + 1) * call.out_height};
  for_each_vector<false>(call, rows, [=](int64_t pixel, int64_t channel, int64_t count, const auto& visit_links) {
    const float* window = call.output + (pixel * call.channels + channel) * kUnfoldedTaps;
    Floats taps[kUnfoldedTaps];
    UNROLLED for (int index = 0; index < kUnfoldedTaps; index++) {
      taps[index] = load(window + index * kLanes, count * kUnfoldedTaps - index * kLanes);
    }
    records_to_lanes(taps);
    visit_links([&](int64_t other, int64_t tap) {
      float* sum = call.grad_input + other * call.channels + channel;
      store(sum, load(sum, count) + taps[tap], count);
    });
  });
}

}  // namespace

// The loader compares this with the size of Python's copy of the structure.
extern "C" int64_t wavelet_sliding_windows_call_size() { return sizeof(Call); }

// Returns how many floats a call needs.
extern "C" int64_t wavelet_sliding_windows_workspace(const Call*) { return 0; }

// No size may be zero, and each window of a pooling must have a pixel.
extern "C" void wavelet_sliding_windows(const Call* call) {
  if (call->operation == kFold) {
    return for_each(call->team, call->images, [&](int64_t image, int64_t) { fold(*call, image); });
  }
  const Range all{0, call->images * (call->grad_input ? call->height : call->out_height)};
  for_each_share(call->team, all, [&](Range rows, int64_t) {
    if (call->operation == kPool) pool(*call, rows);
    if (call->operation == kDifferentiatePool) differentiate_pool(*call, rows);
    if (call->operation == kUnfold) unfold(*call, rows);
  });
}
