// The product of two small matrices in the cache, of which the right one and the result are a panel wide.

#pragma once

#include "../vectors.hpp"

constexpr int64_t kPanel = 2 * kLanes;
// The sums of so many rows take three quarters of the registers.
constexpr int kMaxRows = kLanes == 8 ? 6 : 12;
// The left factor and the result must have a multiple of this many rows.
constexpr int kRowUnit = kMaxRows / 3;

// The operands of consecutive products should follow each other in memory, since each prefetches for the next.
struct PanelProduct {
  const float* left;
  const float* right;
  float* result;
  int64_t num_rows, depth;
  bool adds_to_result;
};

template <int kRows, int kRowStride, int kTermStride>
inline void multiply_rows(const PanelProduct& product, int64_t first_row) {
  const float* left = product.left + first_row * kRowStride;
  const float* right = product.right;
  float* result = product.result + first_row * kPanel;
  const int64_t next_panel = product.depth * (kPanel + first_row / kMaxRows * kLanes);
  const float* next_left = kTermStride == 1 ? left + kRows * kRowStride : product.left + next_panel;
  const float* next_right = right + next_panel;

  Floats sums[kRows][2];
  UNROLLED for (int row = 0; row < kRows; row++) {
    sums[row][0] = sums[row][1] = Floats{};
    __builtin_prefetch(result + row * kPanel);
    __builtin_prefetch(result + row * kPanel + kLanes);
  }
  for (int64_t term = 0; term < product.depth; term++) {
    __builtin_prefetch(next_left + term * kLanes);
    prefetch_into_second_cache(next_right + term * kLanes);
    const Floats first = load(right + term * kPanel), second = load(right + term * kPanel + kLanes);
    UNROLLED for (int row = 0; row < kRows; row++) {
      const float factor = left[row * kRowStride + term * kTermStride];
      sums[row][0] += factor * first;
      sums[row][1] += factor * second;
    }
  }
  const bool adds = product.adds_to_result;
  UNROLLED for (int row = 0; row < kRows; row++) {
    UNROLLED for (int half = 0; half < 2; half++) {
      float* target = result + row * kPanel + half * kLanes;
      store(target, adds ? load(target) + sums[row][half] : sums[row][half]);
    }
  }
}

// The strides are those of the left factor.
template <int kRowStride, int kTermStride>
FLATTENED void multiply(const PanelProduct& product) {
  for (int64_t row = 0; row < product.num_rows; row += kMaxRows) {
    const int64_t remaining = product.num_rows - row;
    if (remaining >= kMaxRows) {
      multiply_rows<kMaxRows, kRowStride, kTermStride>(product, row);
    } else if (remaining > kRowUnit) {
      multiply_rows<2 * kRowUnit, kRowStride, kTermStride>(product, row);
    } else {
      multiply_rows<kRowUnit, kRowStride, kTermStride>(product, row);
    }
  }
}
