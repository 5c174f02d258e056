// Vectors as wide as the processor's registers. They need the vector extensions of GCC 8 or of Clang.

#pragma once

#include <cstdint>
#include <cstring>
#include <utility>

#if defined(__AVX2__)
#include <immintrin.h>
#endif

// Arrays of vectors stay in registers only if all calls around them are inlined and all loops over them unrolled.
#if defined(__SANITIZE_ADDRESS__)  // which would then take minutes to compile
#define FLATTENED
#define UNROLLED
#else
#define FLATTENED __attribute__((flatten, noinline))
#define UNROLLED _Pragma("GCC unroll 16")
#endif

#if defined(WAVELET_LANES)  // lets one machine test the widths of the others
constexpr int kLanes = WAVELET_LANES;
#elif defined(__AVX512F__)
#define WITH_AVX512
constexpr int kLanes = 16;
#elif defined(__AVX2__)
#define WITH_AVX2
constexpr int kLanes = 8;
#else  // NEON and SSE
constexpr int kLanes = 4;
#endif

constexpr int64_t kCacheLine = 16;  // in floats

typedef float Floats __attribute__((vector_size(4 * kLanes)));
typedef int32_t Integers __attribute__((vector_size(4 * kLanes)));

// The address need not be valid.
__attribute__((always_inline)) inline void prefetch_into_second_cache(const float* address) {
  constexpr int kForReading = 0, kSecondCache = 2;
  __builtin_prefetch(address, kForReading, kSecondCache);
}

template <class Vector = Floats, class Element>
inline Vector load(const Element* source) {
  Vector values;
  std::memcpy(&values, source, sizeof values);
  return values;
}

typedef float Unaligned __attribute__((vector_size(4 * kLanes), aligned(4)));

inline void store(float* target, Floats values) {
  *reinterpret_cast<Unaligned*>(target) = values;  // unlike memcpy, this is known to change nothing but floats
}

// For values that were loaded from there, with some lanes changed. Clang would store only those, which is slow on AMD.
inline void store_all_lanes(float* target, Floats values) { *reinterpret_cast<volatile Unaligned*>(target) = values; }

// The next two touch at most `count` floats, which may be zero or negative. AddressSanitizer does not see masked moves.
inline Floats load(const float* source, int64_t count) {
  if (__builtin_expect(count >= kLanes, true)) return load(source);
  Floats values{};
  if (count <= 0) return values;
#if defined(WITH_AVX512) && !defined(__SANITIZE_ADDRESS__)
  values = _mm512_maskz_loadu_ps((1 << count) - 1, source);
#elif defined(WITH_AVX2) && !defined(__SANITIZE_ADDRESS__)
  values = _mm256_maskload_ps(source, __m256i(Integers{0, 1, 2, 3, 4, 5, 6, 7} < int32_t(count)));
#else
  UNROLLED for (int lane = 0; lane < kLanes - 1; lane++) {  // a memcpy of this many would be a call
    if (lane < count) values[lane] = source[lane];
  }
#endif
  return values;
}

inline void store(float* target, Floats values, int64_t count) {
  if (__builtin_expect(count >= kLanes, true)) return store(target, values);
  if (count <= 0) return;
#if defined(WITH_AVX512) && !defined(__SANITIZE_ADDRESS__)
  _mm512_mask_storeu_ps(target, (1 << count) - 1, values);
#elif defined(WITH_AVX2) && !defined(__SANITIZE_ADDRESS__)
  _mm256_maskstore_ps(target, __m256i(Integers{0, 1, 2, 3, 4, 5, 6, 7} < int32_t(count)), values);
#else
  UNROLLED for (int lane = 0; lane < kLanes - 1; lane++) {
    if (lane < count) target[lane] = values[lane];
  }
#endif
}

inline Integers largest_in_all_lanes(Integers values) {
#if defined(WITH_AVX512)
  return Integers{} + _mm512_reduce_max_epi32(__m512i(values));
#else
  int32_t largest = values[0];
  for (int lane = 1; lane < kLanes; lane++) largest = values[lane] > largest ? values[lane] : largest;
  return Integers{} + largest;
#endif
}

// GCC would widen the bytes one by one.
inline Integers load_bytes(const uint8_t* source) {
#if defined(WITH_AVX512)
  return Integers(_mm512_cvtepu8_epi32(_mm_loadu_si128(reinterpret_cast<const __m128i*>(source))));
#elif defined(WITH_AVX2)
  return Integers(_mm256_cvtepu8_epi32(_mm_loadl_epi64(reinterpret_cast<const __m128i*>(source))));
#else
  Integers values;
  UNROLLED for (int lane = 0; lane < kLanes; lane++) values[lane] = source[lane];
  return values;
#endif
}

// Each value must fit into a byte.
inline void store_bytes(uint8_t* target, Integers values) {
#if defined(WITH_AVX512)
  const __m128i bytes = _mm512_cvtepi32_epi8(__m512i(values));
  std::memcpy(target, &bytes, kLanes);
#elif defined(WITH_AVX2)
  const __m256i words = __m256i(values);
  const __m128i halves = _mm_packs_epi32(_mm256_castsi256_si128(words), _mm256_extracti128_si256(words, 1));
  const __m128i bytes = _mm_packus_epi16(halves, halves);
  std::memcpy(target, &bytes, kLanes);
#else
  UNROLLED for (int lane = 0; lane < kLanes; lane++) target[lane] = values[lane];
#endif
}

namespace shuffling {

// Of the lanes of kCount vectors in a row, a riffle alternates those of the first half with those of the second.
// Returns where the lane at a position comes from, in a riffle or in its inverse.
template <int kCount, bool kIsInverse>
constexpr int source_of(int position) {
  constexpr int kHalf = kCount * kLanes / 2;
  return kIsInverse ? position % kHalf * 2 + position / kHalf : position % 2 * kHalf + position / 2;
}

// Each vector of the result draws on only two vectors: those of its first and of its last lane.
template <int kCount, bool kIsInverse, int kVector, int... kLane>
inline Floats riffled_vector(const Floats* vectors, std::integer_sequence<int, kLane...>) {
  constexpr int kSources[] = {source_of<kCount, kIsInverse>(kVector * kLanes + kLane)...};
  constexpr int kFirst = kSources[0] / kLanes, kLast = kSources[kLanes - 1] / kLanes;
  constexpr int kInPair[] = {(kSources[kLane] % kLanes + (kSources[kLane] / kLanes == kFirst ? 0 : kLanes))...};
#if defined(__clang__)
  return __builtin_shufflevector(vectors[kFirst], vectors[kLast], kInPair[kLane]...);
#else
  return __builtin_shuffle(vectors[kFirst], vectors[kLast], Integers{kInPair[kLane]...});
#endif
}

// One riffle for each bit of a lane's number transposes the matrix that the vectors hold.
template <bool kIsInverse, int... kVector>
inline void transpose(Floats* vectors, std::integer_sequence<int, kVector...>) {
  constexpr auto kAllLanes = std::make_integer_sequence<int, kLanes>{};
  UNROLLED for (int bit = 0; bit < __builtin_ctz(kLanes); bit++) {
    const Floats riffled[] = {riffled_vector<sizeof...(kVector), kIsInverse, kVector>(vectors, kAllLanes)...};
    ((vectors[kVector] = riffled[kVector]), ...);
  }
}

}  // namespace shuffling

// Takes kLanes consecutive records of kCount floats, and leaves a vector for each field, with a record in each lane.
template <int kCount>
inline void records_to_lanes(Floats (&vectors)[kCount]) {
  shuffling::transpose<false>(vectors, std::make_integer_sequence<int, kCount>{});
}

template <int kCount>
inline void lanes_to_records(Floats (&vectors)[kCount]) {
  shuffling::transpose<true>(vectors, std::make_integer_sequence<int, kCount>{});
}
