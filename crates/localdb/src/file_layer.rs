//! Replaces the I/O methods of one open SQLite file with a layer that has its own state (decision 0033).

#![allow(unsafe_code, reason = "replaces SQLite's file methods")]

use rusqlite::ffi;
use std::ffi::c_int;

/// The file's `pMethods` points to the first field.
#[repr(C)]
pub(crate) struct Layer<State> {
    methods: ffi::sqlite3_io_methods,
    /// The methods underneath.
    pub(crate) original: *const ffi::sqlite3_io_methods,
    pub(crate) state: State,
}

/// Gives `file` its own methods as `replace` changes them. Does nothing if the file is not open.
///
/// # Safety
/// `file` must be null or a file that nothing else uses during the call, and that has no layer yet. A replaced `xClose` must end
/// with [`close`].
pub(crate) unsafe fn install<State>(
    file: *mut ffi::sqlite3_file,
    state: State,
    replace: impl FnOnce(ffi::sqlite3_io_methods) -> ffi::sqlite3_io_methods,
) {
    // SAFETY: the original methods stay valid while the file is open, and so do ours, which `close` frees.
    unsafe {
        if file.is_null() || (*file).pMethods.is_null() {
            return;
        }

        let original = (*file).pMethods;
        // Version 3 adds memory-mapped reads, which would bypass the layer.
        let version = (*original).iVersion.min(2);
        let methods = replace(ffi::sqlite3_io_methods { iVersion: version, xClose: Some(close::<State>), ..*original });
        (*file).pMethods = Box::into_raw(Box::new(Layer { methods, original, state })).cast();
    }
}

/// # Safety
/// `file` must be open, with a layer of this `State`.
pub(crate) unsafe fn layer<State>(file: *mut ffi::sqlite3_file) -> *mut Layer<State> {
    // SAFETY: the methods are the first field of `Layer`.
    unsafe { (*file).pMethods.cast_mut().cast() }
}

/// Calls one of the methods underneath the layer of `$file`. The place of `original` does not depend on the state's type.
macro_rules! call_original {
    ($file:expr, $method:ident $(, $arg:expr)*) => {
        match (*(*$crate::file_layer::layer::<()>($file)).original).$method {
            Some(method) => method($file $(, $arg)*),
            None => rusqlite::ffi::SQLITE_IOERR,
        }
    };
}
pub(crate) use call_original;

/// Frees the layer, and closes the file.
///
/// # Safety
/// As [`layer`].
pub(crate) unsafe extern "C" fn close<State>(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: SQLite closes a file once and then no longer uses its methods. The underlying VFS gets the file with its
    // original methods.
    unsafe {
        let layer = Box::from_raw(layer::<State>(file));
        (*file).pMethods = layer.original;
        match (*layer.original).xClose {
            Some(close) => close(file),
            None => ffi::SQLITE_IOERR_CLOSE,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use rusqlite::Connection;

    /// Overrides the methods underneath the layer of the database file, for this connection only.
    pub(crate) fn change_real_methods(conn: &Connection, change: impl FnOnce(&mut ffi::sqlite3_io_methods)) {
        change_real_methods_of(conn, ffi::SQLITE_FCNTL_FILE_POINTER, change);
    }

    pub(crate) fn change_real_methods_of(
        conn: &Connection,
        which: c_int,
        change: impl FnOnce(&mut ffi::sqlite3_io_methods),
    ) {
        let file = crate::connection::file(conn, which).expect("the file");
        // SAFETY: the file has a layer, and nothing else uses `conn` during the call. The new methods are leaked.
        unsafe {
            let layer = layer::<()>(file);
            let mut methods = *(*layer).original;
            change(&mut methods);
            (*layer).original = Box::leak(Box::new(methods));
        }
    }
}
