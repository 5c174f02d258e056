// The linear maps of Winograd's algorithm F(4, 3), after Lavin and Gray, "Fast Algorithms for Convolutional Neural
// Networks" (2016). In one dimension, 6 inputs and 3 taps are each mapped to 6 points, whose products give 4 outputs.

#pragma once

#include "../vectors.hpp"

// The points are 0, ±kNear, ±kFar and infinity. These round several times better than the usual 1 and 2, and their
// powers are exact in float32.
constexpr float kNear = 0.625f, kFar = 1.5f;
constexpr float kNear2 = kNear * kNear, kFar2 = kFar * kFar;

// The factors of Lagrange's interpolation at the finite points.
constexpr float kAtZero = 1 / (kNear2 * kFar2);
constexpr float kAtNear = 1 / (2 * kNear2 * (kNear2 - kFar2));
constexpr float kAtFar = 1 / (2 * kFar2 * (kFar2 - kNear2));

// Stores a polynomial's values at a point and at its negative, given its even and its odd part.
inline void store_pair(Floats* points, Floats even, Floats odd) {
  points[0] = even + odd;
  points[1] = even - odd;
}

struct InputsToPoints {
  static constexpr int kFrom = 6, kTo = 6;

  static void apply(const Floats* inputs, Floats* points) {
    points[0] = inputs[4] - (kNear2 + kFar2) * inputs[2] + kNear2 * kFar2 * inputs[0];
    store_pair(points + 1, inputs[4] - kFar2 * inputs[2], kNear * (inputs[3] - kFar2 * inputs[1]));
    store_pair(points + 3, inputs[4] - kNear2 * inputs[2], kFar * (inputs[3] - kNear2 * inputs[1]));
    points[5] = inputs[5] - (kNear2 + kFar2) * inputs[3] + kNear2 * kFar2 * inputs[1];
  }
};

struct TapsToPoints {
  static constexpr int kFrom = 3, kTo = 6;

  static void apply(const Floats* taps, Floats* points) {
    points[0] = kAtZero * taps[0];
    store_pair(points + 1, kAtNear * (taps[0] + kNear2 * taps[2]), kAtNear * kNear * taps[1]);
    store_pair(points + 3, kAtFar * (taps[0] + kFar2 * taps[2]), kAtFar * kFar * taps[1]);
    points[5] = taps[2];
  }
};

struct PointsToOutputs {
  static constexpr int kFrom = 6, kTo = 4;

  static void apply(const Floats* points, Floats* outputs) {
    const Floats near_even = points[1] + points[2], near_odd = points[1] - points[2];
    const Floats far_even = points[3] + points[4], far_odd = points[3] - points[4];
    outputs[0] = points[0] + near_even + far_even;
    outputs[1] = kNear * near_odd + kFar * far_odd;
    outputs[2] = kNear2 * near_even + kFar2 * far_even;
    outputs[3] = points[5] + kNear2 * kNear * near_odd + kFar2 * kFar * far_odd;
  }
};

// The weight's gradient takes the transposes of the last two.
struct OutputsToPoints {
  static constexpr int kFrom = 4, kTo = 6;

  static void apply(const Floats* outputs, Floats* points) {
    points[0] = outputs[0];
    store_pair(points + 1, outputs[0] + kNear2 * outputs[2], kNear * (outputs[1] + kNear2 * outputs[3]));
    store_pair(points + 3, outputs[0] + kFar2 * outputs[2], kFar * (outputs[1] + kFar2 * outputs[3]));
    points[5] = outputs[3];
  }
};

struct PointsToTaps {
  static constexpr int kFrom = 6, kTo = 3;

  static void apply(const Floats* points, Floats* taps) {
    const Floats near_even = kAtNear * (points[1] + points[2]), far_even = kAtFar * (points[3] + points[4]);
    taps[0] = kAtZero * points[0] + near_even + far_even;
    taps[1] = kAtNear * kNear * (points[1] - points[2]) + kAtFar * kFar * (points[3] - points[4]);
    taps[2] = points[5] + kNear2 * near_even + kFar2 * far_even;
  }
};

// Applies a map along both sides of a square, through read(row, column) and write(row, column, values).
template <typename Map, typename Read, typename Write>
inline void transform_square(const Read& read, const Write& write) {
  Floats columns[Map::kFrom][Map::kTo];
  Floats line[Map::kFrom], mapped[Map::kTo];
  UNROLLED for (int column = 0; column < Map::kFrom; column++) {
    UNROLLED for (int row = 0; row < Map::kFrom; row++) line[row] = read(row, column);
    Map::apply(line, columns[column]);
  }
  UNROLLED for (int row = 0; row < Map::kTo; row++) {
    UNROLLED for (int column = 0; column < Map::kFrom; column++) line[column] = columns[column][row];
    Map::apply(line, mapped);
    UNROLLED for (int column = 0; column < Map::kTo; column++) write(row, column, mapped[column]);
  }
}
