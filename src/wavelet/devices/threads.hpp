// Sharing work among torch's threads. A kernel links to no OpenMP runtime: the caller passes the function of torch's
// own that starts the calling wave's threads.

#pragma once

#include <atomic>
#include <cstdint>

using Job = void (*)(void* argument);

#if defined(_WIN32)

// Intel's runtime wants to know where a parallel region is in the source.
struct SourceLocation {
  int32_t reserved, flags, more_reserved[2];
  const char* text;
};
using Region = void (*)(int32_t* thread, int32_t* thread_in_team, Job job, void* argument);
// The signature of __kmpc_fork_call.
using RunOnThreads = void (*)(SourceLocation* location, int32_t num_arguments, Region region, ...);

// It starts all of the wave's threads, even if fewer are asked for.
inline void start_threads(RunOnThreads fork_call, Job job, void* argument, int64_t) {
  constexpr int32_t kCalledFromC = 2, kNumArguments = 2;
  static SourceLocation location{0, kCalledFromC, {}, ";unknown;unknown;0;0;;"};
  const Region region = [](int32_t*, int32_t*, Job own_job, void* own_argument) { own_job(own_argument); };
  fork_call(&location, kNumArguments, region, job, argument);
}

extern "C" __declspec(dllimport) int SwitchToThread();
inline void yield_to_other_threads() { SwitchToThread(); }

#else

#include <sched.h>

// The signature of GOMP_parallel.
using RunOnThreads = void (*)(Job job, void* argument, unsigned num_threads, unsigned flags);

inline void start_threads(RunOnThreads parallel, Job job, void* argument, int64_t num_threads) {
  parallel(job, argument, num_threads, 0);
}

inline void yield_to_other_threads() { sched_yield(); }

#endif

// The number of threads that a kernel may use, and the function of torch's OpenMP runtime that starts them.
struct Team {
  int64_t num_threads;
  RunOnThreads run_on_threads;
};

constexpr Team kThisThread{1, nullptr};

constexpr int64_t divide_up(int64_t count, int64_t unit) { return (count + unit - 1) / unit; }
constexpr int64_t round_up(int64_t count, int64_t unit) { return divide_up(count, unit) * unit; }

struct Range {
  int64_t begin, end;

  int64_t size() const { return end - begin; }

  // Returns one of so many parts of about equal size.
  Range part(int64_t index, int64_t num_parts) const {
    return {begin + size() * index / num_parts, begin + size() * (index + 1) / num_parts};
  }
};

// Calls work(index, thread) for each index below `count`, and begins them in order. Which thread gets an index depends
// on timing, so that number may only select temporary memory. OpenMP may start fewer or more threads than the team has.
template <typename Work>
void for_each(Team team, int64_t count, const Work& work) {
  struct Queue {
    const Work& work;
    int64_t count, num_threads;
    std::atomic<int64_t> next_index{0}, next_thread{0};
  } queue{work, count, team.num_threads};
  const auto take_work = [](void* argument) {
    Queue& shared = *static_cast<Queue*>(argument);
    const int64_t thread = shared.next_thread++;
    if (thread >= shared.num_threads) return;
    for (int64_t index; (index = shared.next_index++) < shared.count;) shared.work(index, thread);
  };
  if (team.num_threads > 1) {
    start_threads(team.run_on_threads, take_work, &queue, team.num_threads);
  } else {
    take_work(&queue);
  }
}

// Calls work(part, share) for one part of a range for each thread. Sums over those parts do not depend on timing.
template <typename Work>
void for_each_share(Team team, Range range, const Work& work) {
  for_each(team, team.num_threads, [&](int64_t share, int64_t) { work(range.part(share, team.num_threads), share); });
}
