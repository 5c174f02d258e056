// The statistics of a normalization, from which a convolution's backward computes its own input again in the cache.

#pragma once

#include "../vectors.hpp"

// Each is a row with a float for each channel.
enum Statistic { kMean, kVariance, kScale, kShift, kNumStatistics };

// A BatchNorm, and the bounds of the ReLU behind it.
struct Origin {
  const float* statistics;
  float lowest, highest;
};

// Applies the BatchNorm and the ReLU to channels-last pixels. A NaN stays a NaN.
inline void normalize_pixels(Origin origin, const float* input, float* output, int64_t num_pixels, int64_t channels) {
  const Floats lowest = Floats{} + origin.lowest, highest = Floats{} + origin.highest;
  for (int64_t offset = 0; offset < num_pixels * channels; offset += channels) {
    for (int64_t channel = 0; channel < channels; channel += kLanes) {
      const int64_t count = channels - channel;
      const auto statistic = [&](Statistic which) {
        return load(origin.statistics + which * channels + channel, count);
      };
      const Floats centred = load(input + offset + channel, count) - statistic(kMean);
      const Floats normalized = centred * statistic(kScale) + statistic(kShift);
      const Floats raised = normalized < lowest ? lowest : normalized;
      store(output + offset + channel, raised > highest ? highest : raised, count);
    }
  }
}
