// The call of the kernels that compute a convolution and both of its gradients.

#pragma once

#include "../threads.hpp"

enum Operation : int64_t { kConvolve, kDifferentiate };

// convolution.py repeats this structure field by field.
struct Call {
  Team team;
  float* workspace;
  Operation operation;
  const float* input;           // images x height x width x channels
  const float *weight, *bias;   // out_channels x the channels of a group x size x size; the bias may be null
  float* output;                // or its gradient
  float *of_input, *of_weight;  // each may be null
  const float* statistics;      // if the input is that of a BatchNorm before the convolution, as an Origin has them
  int64_t images, height, width, channels, out_height, out_width, size, stride, padding, out_channels;
  double lowest, highest;
};
