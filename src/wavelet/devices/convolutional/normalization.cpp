// BatchNorm and GroupNorm, with a ReLU behind them, in as few passes over memory as they allow.
//
// 1. The activations are segments of rows of channels. Statistics are taken over the rows of one segment and a group of
//    channels. BatchNorm has one segment and groups of one channel, and GroupNorm has a segment for each image.
// 2. All sums are doubles, which costs little since the passes wait for memory anyway.
// 3. The ReLU keeps one bit for each element, which the normalization's backward applies as it reads the gradient.
//
// The compiler vectorizes the loops over the channels. normalization.py is the only caller. Nothing is allocated here.

#include <algorithm>
#include <cmath>
#include <numeric>

#include "team.hpp"
#include "vectors.hpp"

enum Operation : int64_t { kMeasure, kNormalize, kClamp, kDifferentiate };

// normalization.py repeats this structure field by field.
struct Call {
  Team team;
  double* workspace;
  Operation operation;
  const float* input;
  const float *weight, *bias;                    // each may be null
  const float *fixed_mean, *fixed_variance;      // only for kMeasure, if the statistics are fixed
  float* statistics;                             // segments x kNumStatistics x channels
  uint32_t* passed;                              // for each channel of kRowsPerWord rows; null without a ReLU
  const float* gradient;                         // of the output
  float* output;                                 // for kDifferentiate the input's gradient, or null
  float *of_residual, *of_weight, *of_bias;      // gradients; each may be null
  int64_t segments, rows, channels, group_size, has_fixed_statistics;
  double epsilon, lowest, highest;
};

namespace {

enum Statistic { kMean, kVariance, kScale, kShift, kNumStatistics };

constexpr int64_t kRowsPerWord = 32;
constexpr int64_t kDoublesPerPage = 512;
// In floats. The hardware's own prefetcher stops at each page, which makes the passes a fifth slower.
constexpr int64_t kPrefetchDistance = 512;

float* statistic(const Call& call, int64_t segment, Statistic which) {
  return call.statistics + (segment * kNumStatistics + which) * call.channels;
}

// Each segment's rows are cut into so many parts, which gives each thread equally many.
int64_t num_parts(const Call& call) {
  return call.team.num_threads / std::gcd(call.team.num_threads, call.segments);
}

// Each part has two sums for each channel. A gap keeps one thread's prefetcher from taking another's sums.
int64_t stride_of_sums(const Call& call) { return round_up(2 * call.channels, kDoublesPerPage) + kDoublesPerPage; }
int64_t num_sums(const Call& call) { return call.segments * num_parts(call) * stride_of_sums(call); }

double* sums_of(const Call& call, int64_t segment, int64_t part = 0) {
  return call.workspace + (segment * num_parts(call) + part) * stride_of_sums(call);
}

// The input's gradient is linear in the output's gradient and in the centred input.
enum Coefficient { kOfGradient, kOfInput, kConstant, kNumCoefficients };

float* coefficients_of(const Call& call, int64_t segment) {
  return reinterpret_cast<float*>(call.workspace + num_sums(call)) + segment * kNumCoefficients * call.channels;
}

struct Row {
  const float* statistics;
  const float* coefficients = nullptr;
  double* sums = nullptr;
  int64_t offset = 0;          // of its first element
  uint32_t* passed = nullptr;  // its words, if there is a ReLU
  uint32_t bit = 0;
};

// GCC drops the calls of a function that only prefetches, unless it is inlined first.
__attribute__((always_inline)) inline void prefetch_ahead(const Call& call, const float* output, Row row) {
  const int64_t first = row.offset + kPrefetchDistance;
  for (int64_t offset = first; offset < first + call.channels; offset += kCacheLine) {
    __builtin_prefetch(call.input + offset);
    if (call.gradient) __builtin_prefetch(call.gradient + offset);
    if (output) __builtin_prefetch(output + offset);
  }
}

// `output` is what the work writes to, or null.
template <typename Work>
void for_each_row(const Call& call, const float* output, const Work& work) {
  const int64_t parts = num_parts(call), num_words = divide_up(call.rows, kRowsPerWord);
  for_each(call.team, call.segments * parts, [&](int64_t index, int64_t) {
    const int64_t segment = index / parts, part = index % parts;
    const Range words = Range{0, num_words}.part(part, parts);
    Row row{statistic(call, segment, kMean)};
    if (call.workspace) {
      row.coefficients = coefficients_of(call, segment);
      row.sums = sums_of(call, segment, part);
    }
    for (int64_t word = words.begin; word < words.end; word++) {
      if (call.passed) row.passed = call.passed + (segment * num_words + word) * call.channels;
      row.offset = (segment * call.rows + word * kRowsPerWord) * call.channels;
      row.bit = 1;
      for (int64_t left = std::min(kRowsPerWord, call.rows - word * kRowsPerWord); left > 0; left--) {
        prefetch_ahead(call, output, row);
        work(row);
        row.offset += call.channels;
        row.bit <<= 1;
      }
    }
  });
}

// No channel depends on another, even where the output is the input.
template <typename Work>
inline void for_each_channel(int64_t channels, const Work& work) {
#if defined(__clang__)
#pragma clang loop vectorize(assume_safety) interleave(disable)
#else
#pragma GCC ivdep
#endif
  for (int64_t channel = 0; channel < channels; channel++) work(channel);
}

// Leaves the sums of each segment in its first part.
template <typename Work>
void sum_over_rows(const Call& call, const Work& add_row) {
  std::fill_n(call.workspace, num_sums(call), 0.0);
  for_each_row(call, call.of_residual, add_row);
  for (int64_t segment = 0; segment < call.segments; segment++) {
    double* total = sums_of(call, segment);
    for (int64_t part = 1; part < num_parts(call); part++) {
      const double* sums = sums_of(call, segment, part);
      for (int64_t index = 0; index < 2 * call.channels; index++) total[index] += sums[index];
    }
  }
}

double weight_of(const Call& call, int64_t channel) { return call.weight ? call.weight[channel] : 1.0; }

void store_statistics(const Call& call, int64_t segment, int64_t channel, double mean, double variance) {
  statistic(call, segment, kMean)[channel] = mean;
  statistic(call, segment, kVariance)[channel] = variance;
  statistic(call, segment, kScale)[channel] = weight_of(call, channel) / std::sqrt(variance + call.epsilon);
  statistic(call, segment, kShift)[channel] = call.bias ? call.bias[channel] : 0.f;
}

void measure(const Call& call) {
  const int64_t channels = call.channels;
  if (call.has_fixed_statistics) {
    for (int64_t channel = 0; channel < channels; channel++) {
      store_statistics(call, 0, channel, call.fixed_mean[channel], call.fixed_variance[channel]);
    }
    return;
  }
  sum_over_rows(call, [&](Row row) {
    for_each_channel(channels, [&](int64_t channel) {
      const double value = call.input[row.offset + channel];
      row.sums[channel] += value;
      row.sums[channels + channel] += value * value;
    });
  });
  const double count = call.rows * call.group_size;
  for (int64_t segment = 0; segment < call.segments; segment++) {
    const double* sums = sums_of(call, segment);
    for (int64_t first = 0; first < channels; first += call.group_size) {
      const int64_t end = first + call.group_size;
      const double mean = std::accumulate(sums + first, sums + end, 0.0) / count;
      const double mean_square = std::accumulate(sums + channels + first, sums + channels + end, 0.0) / count;
      const double variance = std::max(mean_square - mean * mean, 0.0);  // in this order a NaN stays
      for (int64_t channel = first; channel < end; channel++) store_statistics(call, segment, channel, mean, variance);
    }
  }
}

// A NaN stays.
inline float clamped(float value, float lowest, float highest) {
  const float raised = value < lowest ? lowest : value;
  return raised > highest ? highest : raised;
}

void normalize(const Call& call) {
  for_each_row(call, call.output, [&](Row row) {
    const int64_t channels = call.channels;
    const float lowest = call.lowest, highest = call.highest;
    for_each_channel(channels, [&](int64_t channel) {
      const float* own = row.statistics + channel;
      const float centred = call.input[row.offset + channel] - own[kMean * channels];
      const float normalized = centred * own[kScale * channels] + own[kShift * channels];
      call.output[row.offset + channel] = clamped(normalized, lowest, highest);
    });
  });
}

void clamp(const Call& call) {
  for_each_row(call, call.output, [&](Row row) {
    const float lowest = call.lowest, highest = call.highest;
    const float blocking = std::isinf(highest) ? NAN : highest;  // a ReLU passes the gradient of an infinity
    if (row.bit == 1) std::fill_n(row.passed, call.channels, 0);
    for_each_channel(call.channels, [&](int64_t channel) {
      const float value = call.input[row.offset + channel];
      const bool is_blocked = (value <= lowest) | (value >= blocking);
      row.passed[channel] |= is_blocked ? 0 : row.bit;
      call.output[row.offset + channel] = clamped(value, lowest, highest);
    });
  });
}

template <bool kHasRelu>
inline float gradient_at(const Call& call, Row row, int64_t channel) {
  const float gradient = call.gradient[row.offset + channel];
  return !kHasRelu || (row.passed[channel] & row.bit) ? gradient : 0.f;
}

// Takes the sums of the gradient and of its product with the centred input.
void find_coefficients(const Call& call, int64_t segment) {
  const double* plain = sums_of(call, segment);
  const double* weighted = plain + call.channels;
  float* coefficients = coefficients_of(call, segment);
  const double share = 1.0 / (call.rows * call.group_size);
  for (int64_t first = 0; first < call.channels; first += call.group_size) {
    const double inverse = 1 / std::sqrt(statistic(call, segment, kVariance)[first] + call.epsilon);
    double through_mean = 0, through_variance = 0;
    for (int64_t channel = first; channel < first + call.group_size; channel++) {
      through_mean += weight_of(call, channel) * plain[channel] * inverse * share;
      through_variance += weight_of(call, channel) * weighted[channel] * inverse * inverse * inverse * share;
    }
    for (int64_t channel = first; channel < first + call.group_size; channel++) {
      coefficients[kOfGradient * call.channels + channel] = weight_of(call, channel) * inverse;
      coefficients[kOfInput * call.channels + channel] = -through_variance;
      coefficients[kConstant * call.channels + channel] = -through_mean;
      if (call.of_weight) call.of_weight[channel] += weighted[channel] * inverse;
      if (call.of_bias) call.of_bias[channel] += plain[channel];
    }
  }
}

template <bool kHasRelu, bool kHasResidual>
void differentiate(const Call& call) {
  const int64_t channels = call.channels;
  sum_over_rows(call, [&](Row row) {
    for_each_channel(channels, [&](int64_t channel) {
      const float gradient = gradient_at<kHasRelu>(call, row, channel);
      const float centred = call.input[row.offset + channel] - row.statistics[kMean * channels + channel];
      row.sums[channel] += gradient;
      row.sums[channels + channel] += gradient * centred;
      if (kHasResidual) call.of_residual[row.offset + channel] = gradient;
    });
  });
  if (call.of_weight) std::fill_n(call.of_weight, channels, 0.f);
  if (call.of_bias) std::fill_n(call.of_bias, channels, 0.f);
  for (int64_t segment = 0; segment < call.segments; segment++) find_coefficients(call, segment);
  if (!call.output) return;

  for_each_row(call, call.output, [&](Row row) {
    const auto direct = [&](int64_t channel) {
      return gradient_at<kHasRelu>(call, row, channel) * row.coefficients[kOfGradient * channels + channel];
    };
    if (call.has_fixed_statistics) {
      return for_each_channel(channels, [&](int64_t channel) { call.output[row.offset + channel] = direct(channel); });
    }
    for_each_channel(channels, [&](int64_t channel) {
      const float* own = row.coefficients + channel;
      const float centred = call.input[row.offset + channel] - row.statistics[kMean * channels + channel];
      const float through_statistics = centred * own[kOfInput * channels] + own[kConstant * channels];
      call.output[row.offset + channel] = direct(channel) + through_statistics;
    });
  });
}

}  // namespace

// The loader compares this with the size of Python's copy of the structure.
extern "C" int64_t wavelet_normalization_call_size() { return sizeof(Call); }

// Returns how many floats a call needs.
extern "C" int64_t wavelet_normalization_workspace(const Call* call) {
  if (call->operation == kNormalize || call->operation == kClamp) return 0;
  return num_sums(*call) * (sizeof(double) / sizeof(float)) + call->segments * kNumCoefficients * call->channels;
}

// No size may be zero, and a residual needs a ReLU.
extern "C" void wavelet_normalization(const Call* call) {
  if (call->operation == kMeasure) return measure(*call);
  if (call->operation == kNormalize) return normalize(*call);
  if (call->operation == kClamp) return clamp(*call);
  if (call->of_residual) return differentiate<true, true>(*call);
  if (call->passed) return differentiate<true, false>(*call);
  differentiate<false, false>(*call);
}
