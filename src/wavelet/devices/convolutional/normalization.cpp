// BatchNorm and GroupNorm, with a ReLU or a SiLU behind them, in as few passes over memory as they allow.
//
// 1. The activations are segments of rows of channels. Statistics are taken over the rows of one segment and a group of
//    channels. BatchNorm has one segment and groups of one channel, and GroupNorm has a segment for each image.
// 2. The sums are doubles, apart from those over the few rows that a backward takes at once.
// 3. The ReLU keeps one bit for each element, which the normalization's backward applies as it reads the gradient. The
//    SiLU keeps nothing, since its input follows from the normalization's.
//
// The compiler vectorizes the loops over the channels. normalization.py is the only caller. Nothing is allocated here.

#include <algorithm>
#include <cmath>
#include <cstring>
#include <numeric>

#include "../threads.hpp"
#include "../vectors.hpp"
#include "statistics.hpp"

enum Operation : int64_t { kMeasure, kNormalize, kClamp, kApplySilu, kDifferentiate };

// normalization.py repeats this structure field by field.
struct Call {
  Team team;
  double* workspace;
  Operation operation;
  const float* input;
  const float *weight, *bias;                    // each may be null
  const float *fixed_mean, *fixed_variance;      // only for kMeasure, if the statistics are fixed
  float* statistics;                             // segments x kNumStatistics x channels
  uint32_t* passed;                              // the ReLU's mask, with kRowsPerWord rows in a word; or null
  const float* gradient;                         // of the output
  float* output;                                 // for kDifferentiate the input's gradient, or null
  float *grad_residual, *grad_weight, *grad_bias;  // each may be null
  int64_t segments, rows, channels, group_size, has_fixed_statistics, has_silu;
  double epsilon, lowest, highest;  // the ReLU clamps to [lowest, highest]
};

namespace {

constexpr int64_t kRowsPerWord = 32;
// Narrow rows are taken several at a time. With wider ones, the prefetches would come in too long bursts.
constexpr int kRowsAtOnce = 4;
constexpr int64_t kMaxNarrowChannels = 64;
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

// Some consecutive rows, whose loads of the statistics and whose sums are shared.
template <int kCount>
struct Rows {
  static constexpr int count = kCount;
  const float* statistics;
  const float* coefficients;
  double* sums;
  uint32_t* passed;  // their words, if there is a ReLU
  int64_t offset, channels;
  uint32_t first_bit;

  int64_t at(int row, int64_t channel) const { return offset + row * channels + channel; }
  float statistic(Statistic which, int64_t channel) const { return statistics[which * channels + channel]; }
};

// GCC drops the calls of a function that only prefetches, unless it is inlined first.
__attribute__((always_inline)) inline void prefetch_ahead(const Call& call, const float* output, Range elements) {
  for (int64_t offset = elements.begin + kPrefetchDistance; offset < elements.end + kPrefetchDistance;
       offset += kCacheLine) {
    __builtin_prefetch(call.input + offset);
    if (call.gradient) __builtin_prefetch(call.gradient + offset);
    if (output) __builtin_prefetch(output + offset);
  }
}

// Calls work(rows) until all have had their turn. `output` is what it writes to, or null.
template <typename Work>
void for_each_row(const Call& call, const float* output, const Work& work) {
  const int64_t parts = num_parts(call), num_words = divide_up(call.rows, kRowsPerWord), channels = call.channels;
  for_each(call.team, call.segments * parts, [&](int64_t index, int64_t) {
    const int64_t segment = index / parts, part = index % parts;
    const Range words = Range{0, num_words}.part(part, parts);
    const float* statistics = statistic(call, segment, kMean);
    const float* coefficients = call.workspace ? coefficients_of(call, segment) : nullptr;
    double* sums = call.workspace ? sums_of(call, segment, part) : nullptr;
    for (int64_t word = words.begin; word < words.end; word++) {
      uint32_t* passed = call.passed ? call.passed + (segment * num_words + word) * channels : nullptr;
      const int64_t first = (segment * call.rows + word * kRowsPerWord) * channels;
      const int64_t count = std::min(kRowsPerWord, call.rows - word * kRowsPerWord);
      int64_t row = 0;
      for (; channels <= kMaxNarrowChannels && row + kRowsAtOnce <= count; row += kRowsAtOnce) {
        const int64_t offset = first + row * channels;
        prefetch_ahead(call, output, {offset, offset + kRowsAtOnce * channels});
        work(Rows<kRowsAtOnce>{statistics, coefficients, sums, passed, offset, channels, 1u << row});
      }
      for (; row < count; row++) {
        const int64_t offset = first + row * channels;
        prefetch_ahead(call, output, {offset, offset + channels});
        work(Rows<1>{statistics, coefficients, sums, passed, offset, channels, 1u << row});
      }
    }
  });
}

// No channel depends on another, even where the output is the input.
template <typename Work>
__attribute__((flatten)) inline void for_each_channel(int64_t channels, const Work& work) {
#if defined(__clang__)  // which would otherwise take half as many lanes for the sake of the sums in doubles
#pragma clang loop vectorize(assume_safety) vectorize_width(kLanes) interleave(disable)
#else
#pragma GCC ivdep
#endif
  for (int64_t channel = 0; channel < channels; channel++) work(channel);
}

// Leaves the sums of each segment in its first part.
template <typename Work>
void sum_over_rows(const Call& call, const float* output, const Work& add_row) {
  std::fill_n(call.workspace, num_sums(call), 0.0);
  for_each_row(call, output, add_row);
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
  sum_over_rows(call, nullptr, [&](auto rows) {
    for_each_channel(channels, [&](int64_t channel) {
      double sum = 0, sum_of_squares = 0;
      UNROLLED for (int row = 0; row < rows.count; row++) {
        const double value = call.input[rows.at(row, channel)];
        sum += value;
        sum_of_squares += value * value;
      }
      rows.sums[channel] += sum;
      rows.sums[channels + channel] += sum_of_squares;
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

template <typename To, typename From>
inline To with_same_bits(From value) {
  To converted;
  std::memcpy(&converted, &value, sizeof converted);
  return converted;
}

// The exponential of minus the magnitude is a power of two times a polynomial, within a few units in the last place.
inline float sigmoid(float value) {
  constexpr float kLog2OfE = 1.44269504f, kLn2High = 0.693359375f, kLn2Low = -2.12194440e-4f;
  constexpr float kRounder = 0x1.8p23f + 127;  // a sum with it has a biased exponent in its last bits
  constexpr float kUnderflow = 88;             // where that exponent is zero
  constexpr int kMantissaBits = 23;
  // GCC would compute each case of a comparison of floats by itself.
  const int32_t bounded = std::min(with_same_bits<int32_t>(std::fabs(value)), with_same_bits<int32_t>(kUnderflow));
  const float magnitude = with_same_bits<float>(bounded);
  const float shifted = kRounder - magnitude * kLog2OfE, whole = shifted - kRounder;
  const float rest = -magnitude - whole * kLn2High - whole * kLn2Low, square = rest * rest;
  const float tail = (1 / 24.f + rest * (1 / 120.f)) + square * (1 / 720.f);
  const float series = (1 + rest) + square * ((0.5f + rest * (1 / 6.f)) + square * tail);
  const float exponential = series * with_same_bits<float>(with_same_bits<uint32_t>(shifted) << kMantissaBits);
  return (std::signbit(value) ? exponential : 1) / (1 + exponential);
}

inline float silu(float value) { return value * sigmoid(value); }

inline float derivative_of_silu(float value) {
  const float gate = sigmoid(value);
  return gate * (1 + value * (1 - gate));
}

template <int kCount>
inline float normalized_at(const Call& call, const Rows<kCount>& rows, int row, int64_t channel) {
  const float centred = call.input[rows.at(row, channel)] - rows.statistic(kMean, channel);
  return centred * rows.statistic(kScale, channel) + rows.statistic(kShift, channel);
}

// Writes what compute(rows, row, channel) returns to the output.
template <typename Compute>
void map_to_output(const Call& call, const Compute& compute) {
  for_each_row(call, call.output, [&](auto rows) {
    for_each_channel(rows.channels, [&call, rows, compute](int64_t channel) {  // copies stay in registers
      UNROLLED for (int row = 0; row < rows.count; row++) {
        call.output[rows.at(row, channel)] = compute(rows, row, channel);
      }
    });
  });
}

void normalize(const Call& call) {
  const float lowest = call.lowest, highest = call.highest;
  if (call.has_silu) {
    return map_to_output(call, [&](const auto& rows, int row, int64_t channel) {
      return silu(normalized_at(call, rows, row, channel));
    });
  }
  map_to_output(call, [&call, lowest, highest](const auto& rows, int row, int64_t channel) {
    return clamped(normalized_at(call, rows, row, channel), lowest, highest);
  });
}

void apply_silu(const Call& call) {
  map_to_output(call,
                [&](const auto& rows, int row, int64_t channel) { return silu(call.input[rows.at(row, channel)]); });
}

void clamp(const Call& call) {
  for_each_row(call, call.output, [&](auto rows) {
    const float lowest = call.lowest, highest = call.highest;
    const float blocking = std::isinf(highest) ? NAN : highest;  // a ReLU passes the gradient of an infinity
    if (rows.first_bit == 1) std::fill_n(rows.passed, rows.channels, 0);
    for_each_channel(rows.channels, [&](int64_t channel) {
      uint32_t passed = rows.passed[channel];
      UNROLLED for (int row = 0; row < rows.count; row++) {
        const float value = call.input[rows.at(row, channel)];
        const bool is_blocked = (value <= lowest) | (value >= blocking);
        passed |= is_blocked ? 0 : rows.first_bit << row;
        call.output[rows.at(row, channel)] = clamped(value, lowest, highest);
      }
      rows.passed[channel] = passed;
    });
  });
}

template <bool kHasRelu, int kCount>
inline float gradient_at(const Call& call, const Rows<kCount>& rows, int row, int64_t channel) {
  const float gradient = call.gradient[rows.at(row, channel)];
  return !kHasRelu || (rows.passed[channel] & (rows.first_bit << row)) ? gradient : 0.f;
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
      if (call.grad_weight) call.grad_weight[channel] += weighted[channel] * inverse;
      if (call.grad_bias) call.grad_bias[channel] += plain[channel];
    }
  }
}

// With a SiLU, the first pass leaves the gradient of its input in the output, where the second reads it.
template <bool kHasRelu, bool kHasResidual, bool kHasSilu = false>
void differentiate(Call call) {
  const int64_t channels = call.channels;
  sum_over_rows(call, kHasSilu ? call.output : call.grad_residual, [&](auto rows) {
    for_each_channel(channels, [&](int64_t channel) {
      float gradients[rows.count], sum = 0, weighted_sum = 0;
      UNROLLED for (int row = 0; row < rows.count; row++) {
        gradients[row] = gradient_at<kHasRelu>(call, rows, row, channel);
        if (kHasSilu) gradients[row] *= derivative_of_silu(normalized_at(call, rows, row, channel));
        sum += gradients[row];
        weighted_sum += gradients[row] * (call.input[rows.at(row, channel)] - rows.statistic(kMean, channel));
      }
      rows.sums[channel] += sum;
      rows.sums[channels + channel] += weighted_sum;
      UNROLLED for (int row = 0; row < rows.count; row++) {
        if (kHasSilu) call.output[rows.at(row, channel)] = gradients[row];
        if (kHasResidual) call.grad_residual[rows.at(row, channel)] = gradients[row];
      }
    });
  });
  if (call.grad_weight) std::fill_n(call.grad_weight, channels, 0.f);
  if (call.grad_bias) std::fill_n(call.grad_bias, channels, 0.f);
  for (int64_t segment = 0; segment < call.segments; segment++) find_coefficients(call, segment);
  if (!call.output) return;
  if (kHasSilu) call.gradient = call.output;

  const auto direct = [&](const auto& rows, int row, int64_t channel) {
    return gradient_at<kHasRelu>(call, rows, row, channel) * rows.coefficients[kOfGradient * rows.channels + channel];
  };
  if (call.has_fixed_statistics) return map_to_output(call, direct);
  map_to_output(call, [&](const auto& rows, int row, int64_t channel) {
    const float* own = rows.coefficients + channel;
    const float centred = call.input[rows.at(row, channel)] - rows.statistic(kMean, channel);
    return direct(rows, row, channel) + (centred * own[kOfInput * rows.channels] + own[kConstant * rows.channels]);
  });
}

}  // namespace

// The loader compares this with the size of Python's copy of the structure.
extern "C" int64_t wavelet_normalization_call_size() { return sizeof(Call); }

// Returns how many floats a call needs.
extern "C" int64_t wavelet_normalization_workspace(const Call* call) {
  if (call->operation != kMeasure && call->operation != kDifferentiate) return 0;
  return num_sums(*call) * (sizeof(double) / sizeof(float)) + call->segments * kNumCoefficients * call->channels;
}

// No size may be zero, a residual needs a ReLU, and the gradient of a SiLU needs an output.
extern "C" void wavelet_normalization(const Call* call) {
  if (call->operation == kMeasure) return measure(*call);
  if (call->operation == kNormalize) return normalize(*call);
  if (call->operation == kClamp) return clamp(*call);
  if (call->operation == kApplySilu) return apply_silu(*call);
  if (call->has_silu) return differentiate<false, false, true>(*call);
  if (call->grad_residual) return differentiate<true, true>(*call);
  if (call->passed) return differentiate<true, false>(*call);
  differentiate<false, false>(*call);
}
