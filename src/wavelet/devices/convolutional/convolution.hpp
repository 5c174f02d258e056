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
  float* output;                // for kDifferentiate, the gradient of the output
  float* grad_input;            // null if it is not needed
  float* grad_weight;           // null if it is not needed
  const float* statistics;      // null, or the statistics of a BatchNorm that must first be applied to `input`
  int64_t images, height, width, channels, out_height, out_width, size, stride, padding, out_channels;
  double lowest, highest;  // the bounds of the ReLU after that BatchNorm
};
