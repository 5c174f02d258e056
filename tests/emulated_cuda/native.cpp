// What torch needs in C++ to accept a CUDA device: an allocator, a device guard, the hooks and DDP's timer.
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/TensorImpl.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/headeronly/version.h>

#include <mutex>
#include <unordered_map>

// From torch 2.16 on, a lazy clone is an ordinary copy unless the allocator names its stream, as the caching one does.
#define HAS_STREAM_INFO (TORCH_VERSION_MAJOR > 2 || TORCH_VERSION_MINOR >= 16)

namespace {

const c10::Device device(c10::kCUDA, 0);
std::mutex counting;
int64_t allocated = 0, peak = 0;

// Host memory that counts as the device's, in the caching allocator's steps of 512 bytes.
struct Block {
  c10::DataPtr memory;
  int64_t bytes;
};

auto& blocks = *new std::unordered_multimap<void*, Block>;

void release(void* address) {
  std::lock_guard guard(counting);
  auto block = blocks.find(address);
  allocated -= block->second.bytes;
  blocks.erase(block);
}

// As on a GPU, a pointer is its own context, so that torch can copy its memory on a write.
c10::DataPtr on_device(c10::DataPtr memory, size_t size) {
  void* address = memory.get();
  if (!address) return {nullptr, device};
  int64_t bytes = (size + 511) / 512 * 512;
  std::lock_guard guard(counting);
  peak = std::max(peak, allocated += bytes);
  blocks.emplace(address, Block{std::move(memory), bytes});
  return {address, address, release, device};
}

struct Allocator final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override { return on_device(c10::GetDefaultCPUAllocator()->allocate(size), size); }
  void copy_data(void* to, const void* from, size_t size) const override { default_copy_data(to, from, size); }
#if HAS_STREAM_INFO
  std::optional<c10::AllocationStreamInfo> allocation_stream_info(const void*) const override {
    return c10::AllocationStreamInfo{c10::Stream(c10::Stream::DEFAULT, device), 0, false};
  }
#endif
};

struct OneStream final : c10::impl::DeviceGuardImplInterface {
  c10::Stream only() const { return c10::Stream(c10::Stream::DEFAULT, device); }
  c10::DeviceType type() const override { return c10::kCUDA; }
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
  c10::Device getDevice() const override { return device; }
  c10::Device exchangeDevice(c10::Device) const override { return device; }
  void setDevice(c10::Device) const override {}
  void uncheckedSetDevice(c10::Device) const noexcept override {}
  c10::Stream getStream(c10::Device) const override { return only(); }
  c10::Stream getDefaultStream(c10::Device) const override { return only(); }
  c10::Stream exchangeStream(c10::Stream) const override { return only(); }
  bool queryStream(const c10::Stream&) const override { return true; }
  void synchronizeStream(const c10::Stream&) const override {}
  void record(void**, const c10::Stream&, const c10::DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
#if HAS_STREAM_INFO
  void waitStream(const c10::Stream&, const c10::Stream&) const override {}
  void* getStreamNativeHandle(const c10::Stream) const override { return nullptr; }
#endif
};

struct Present final : at::CUDAHooksInterface {
  void init() const override {}
  bool hasCUDA() const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return 1; }
  c10::DeviceIndex getCurrentDevice() const override { return 0; }
  c10::Allocator* getPinnedMemoryAllocator() const override { return c10::GetDefaultCPUAllocator(); }
};

struct HostTimer final : c10d::Timer {
  std::optional<int64_t> measureDifference(Event, Event) override { return std::nullopt; }
};

Allocator* const allocator = new Allocator;

}  // namespace

extern "C" {

void install() {
  c10::SetAllocator(c10::kCUDA, allocator);
  c10::impl::DeviceGuardImplRegistrar(c10::kCUDA, new OneStream);
  c10d::TimerRegistry()->Register(
      c10::kCUDA, [](c10::Device) { return std::make_unique<HostTimer>(); }, c10::REGISTRY_PREFERRED);
  // Torch has chosen its hooks by now, and keeps a pointer to them.
  static_assert(sizeof(Present) == sizeof(at::CUDAHooksInterface));
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Present;
}

// Turns a CPU tensor that owns its memory into one on the device.
void adopt(c10::TensorImpl* tensor) {
  c10::Storage storage = tensor->storage();
  if (storage.device() != device) {
    storage.set_data_ptr_noswap(on_device(storage.set_data_ptr(c10::DataPtr()), storage.nbytes()));
    storage.unsafeGetStorageImpl()->set_allocator(allocator);
  }
  tensor->_change_backend_component_keys(device);
  tensor->set_storage_keep_dtype(storage);
}

int64_t allocated_bytes() { return allocated; }
int64_t peak_bytes() { return peak; }
void reset_peak() { peak = allocated; }
}
