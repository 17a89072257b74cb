//! Finds the callers of an interrupted function, from a signal handler.
//!
//! The unwinder of the system cannot be used for this. It trusts the unwind tables, and crashes where they are wrong,
//! as they are in parts of the assembly code for TLS. This one lets the kernel read the stack, so a wrong address only
//! ends the call stack early.

use std::{
    ffi::c_void,
    slice,
    sync::{Arc, Mutex},
};

use framehop::{
    CacheNative, ExplicitModuleSectionInfo, Module, MustNotAllocateDuringUnwind, SharedCacheNative, UnwindRegsNative,
    UnwinderNative,
};

pub(crate) struct Unwinder {
    tables: UnwinderNative<Vec<u8>>,
    /// Working memory for the handlers that run at the same time. A handler takes a free one, and never waits.
    caches: Vec<Mutex<CacheNative<MustNotAllocateDuringUnwind>>>,
}

impl Unwinder {
    /// Copies the unwind tables of the program and its libraries.
    pub(crate) fn new() -> Self {
        let mut modules = Vec::<Module<Vec<u8>>>::new();
        // SAFETY: `add_module` expects this type of argument, and is called only before this call returns.
        unsafe { libc::dl_iterate_phdr(Some(add_module), (&raw mut modules).cast()) };
        let mut tables = UnwinderNative::new();
        modules.into_iter().for_each(|module| tables.add_module(module));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let rules = Arc::new(SharedCacheNative::new());
        let caches = (0..2 * cores).map(|_| Mutex::new(CacheNative::with_shared(rules.clone()))).collect();
        Self { tables, caches }
    }

    /// Calls `visit` with the address of the interrupted instruction plus 1, and then with each return address, until
    /// it returns false. Does not allocate or wait. Changes `errno`.
    pub(crate) fn trace(&self, context: &libc::ucontext_t, mut visit: impl FnMut(usize) -> bool) {
        let (address, registers) = registers(context);
        let Some(mut cache) = self.caches.iter().find_map(|cache| cache.try_lock().ok()) else {
            visit(address as usize + 1);
            return;
        };
        let mut read = read_word;
        let mut frames = self.tables.iter_frames(address, registers, &mut cache, &mut read);
        while frames.next().is_ok_and(|frame| frame.is_some_and(|frame| visit(frame.address_for_lookup() as usize + 1)))
        {
        }
    }
}

#[cfg(target_arch = "x86_64")]
fn registers(context: &libc::ucontext_t) -> (u64, UnwindRegsNative) {
    let [address, stack, frame] =
        [libc::REG_RIP, libc::REG_RSP, libc::REG_RBP].map(|name| context.uc_mcontext.gregs[name as usize] as u64);
    (address, UnwindRegsNative::new(address, stack, frame))
}

#[cfg(target_arch = "aarch64")]
fn registers(context: &libc::ucontext_t) -> (u64, UnwindRegsNative) {
    let state = &context.uc_mcontext;
    (state.pc, UnwindRegsNative::new(state.regs[30], state.sp, state.regs[29]))
}

/// Reads memory of this process. Fails if the address is invalid.
fn read_word(address: u64) -> Result<u64, ()> {
    let mut word = 0u64;
    let to = libc::iovec { iov_base: (&raw mut word).cast(), iov_len: size_of::<u64>() };
    let from = libc::iovec { iov_base: address as *mut c_void, ..to };
    // SAFETY: the kernel writes only to `word`, and checks the address that it reads.
    let size = unsafe { libc::process_vm_readv(libc::getpid(), &raw const to, 1, &raw const from, 1, 0) };
    if size == to.iov_len as isize { Ok(word) } else { Err(()) }
}

/// # Safety
///
/// `info` must be from `dl_iterate_phdr`, and `modules` must point to a `Vec<Module<Vec<u8>>>`.
unsafe extern "C" fn add_module(info: *mut libc::dl_phdr_info, _size: usize, modules: *mut c_void) -> libc::c_int {
    // SAFETY: see above. The loader keeps the module and its headers in memory during this call.
    let (info, modules) = unsafe { (&*info, &mut *modules.cast::<Vec<Module<Vec<u8>>>>()) };
    // SAFETY: as before.
    let headers = unsafe { slice::from_raw_parts(info.dlpi_phdr, info.dlpi_phnum.into()) };
    let range = |header: &libc::Elf64_Phdr| header.p_vaddr..header.p_vaddr + header.p_memsz;
    let segments = || headers.iter().filter(|header| header.p_type == libc::PT_LOAD);
    // Returns the bytes from `start` to the end of its segment.
    let bytes_from = |start: u64| {
        let is_constant = |header: &&libc::Elf64_Phdr| header.p_flags & (libc::PF_R | libc::PF_W) == libc::PF_R;
        let end = segments().filter(is_constant).map(range).find(|range| range.contains(&start))?.end;
        // SAFETY: these bytes are in a loaded segment that can be read and not written.
        Some(unsafe { slice::from_raw_parts((info.dlpi_addr + start) as *const u8, (end - start) as usize) })
    };
    let module = || {
        let index_range = range(headers.iter().find(|header| header.p_type == libc::PT_GNU_EH_FRAME)?);
        let index = bytes_from(index_range.start)?.get(..(index_range.end - index_range.start) as usize)?;
        // The index begins with its version and three encodings. Encoding 0x1b means that the next four bytes are the
        // distance from them to the table.
        let &[1, 0x1b, _, _, a, b, c, d, ..] = index else { return None };
        let table_start = (index_range.start + 4).checked_add_signed(i32::from_ne_bytes([a, b, c, d]).into())?;
        let table = bytes_from(table_start)?;
        let sections = ExplicitModuleSectionInfo {
            eh_frame_hdr_svma: Some(index_range),
            eh_frame_hdr: Some(index.to_vec()),
            eh_frame_svma: Some(table_start..table_start + table.len() as u64),
            eh_frame: Some(table.to_vec()),
            ..Default::default()
        };
        let (start, end) = (range(segments().next()?).start, range(segments().next_back()?).end);
        Some(Module::new(String::new(), info.dlpi_addr + start..info.dlpi_addr + end, info.dlpi_addr, sections))
    };
    modules.extend(module());
    0
}
