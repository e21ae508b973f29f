"""The C declarations of libnghttp2 that `session` uses (https://nghttp2.org/documentation/nghttp2.h.html).

All of them exist from version 1.41 on. The library is loaded on first use, so importing this module does not need it.
"""

import ctypes
from ctypes import POINTER, c_char_p, c_int, c_int32, c_size_t, c_ssize_t, c_uint8, c_uint32, c_void_p, py_object
from functools import cache

from swarmlet.errors import SwarmletError

LIBRARY_NAME = "libnghttp2.so.14"
PACKAGE_NAME = "libnghttp2-14"

FATAL_RESULT = -900
"""After a result below this one, the session may only be freed."""
CALLBACK_FAILURE = -902
BAD_CLIENT_MAGIC = -903
FLOODED = -904
TOO_MANY_CONTINUATIONS = -905
DATA_FLAG_EOF = 1


class LibraryUnavailable(SwarmletError):
    """libnghttp2 is not installed, or is too old."""


class HeaderField(ctypes.Structure):
    """An `nghttp2_nv`."""

    _fields_ = (
        ("name", c_char_p),
        ("value", c_char_p),
        ("name_bytes", c_size_t),
        ("value_bytes", c_size_t),
        ("flags", c_uint8),
    )


class FrameHeader(ctypes.Structure):
    """An `nghttp2_frame_hd`, with which every `nghttp2_frame` starts."""

    _fields_ = (("length", c_size_t), ("stream_id", c_int32), ("type", c_uint8), ("flags", c_uint8))


class Setting(ctypes.Structure):
    """An `nghttp2_settings_entry`."""

    _fields_ = (("id", c_int32), ("value", c_uint32))


# The first parameter of a callback is the C session, and the last one is the Python object that owns it.
FrameCallback = ctypes.CFUNCTYPE(c_int, c_void_p, POINTER(FrameHeader), py_object)
HeaderCallback = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p, c_char_p, c_size_t, c_char_p, c_size_t, c_uint8, py_object)
DataCallback = ctypes.CFUNCTYPE(c_int, c_void_p, c_uint8, c_int32, c_void_p, c_size_t, py_object)
CloseCallback = ctypes.CFUNCTYPE(c_int, c_void_p, c_int32, c_uint32, py_object)
ReadCallback = ctypes.CFUNCTYPE(
    c_ssize_t, c_void_p, c_int32, c_void_p, c_size_t, POINTER(c_uint32), c_void_p, py_object
)


class DataProvider(ctypes.Structure):
    """An `nghttp2_data_provider`."""

    _fields_ = (("source", c_void_p), ("read", ReadCallback))


_SIGNATURES = {
    "option_new": (c_int, [POINTER(c_void_p)]),
    "option_set_max_send_header_block_length": (None, [c_void_p, c_size_t]),
    "option_set_no_auto_window_update": (None, [c_void_p, c_int]),
    "option_set_no_closed_streams": (None, [c_void_p, c_int]),
    "option_set_no_http_messaging": (None, [c_void_p, c_int]),
    "session_callbacks_new": (c_int, [POINTER(c_void_p)]),
    "session_callbacks_set_on_begin_headers_callback": (None, [c_void_p, FrameCallback]),
    "session_callbacks_set_on_data_chunk_recv_callback": (None, [c_void_p, DataCallback]),
    "session_callbacks_set_on_frame_recv_callback": (None, [c_void_p, FrameCallback]),
    "session_callbacks_set_on_header_callback": (None, [c_void_p, HeaderCallback]),
    "session_callbacks_set_on_stream_close_callback": (None, [c_void_p, CloseCallback]),
    "session_client_new2": (c_int, [POINTER(c_void_p), c_void_p, py_object, c_void_p]),
    "session_server_new2": (c_int, [POINTER(c_void_p), c_void_p, py_object, c_void_p]),
    "session_consume": (c_int, [c_void_p, c_int32, c_size_t]),
    "session_del": (None, [c_void_p]),
    "session_get_remote_window_size": (c_int32, [c_void_p]),
    "session_get_stream_remote_close": (c_int, [c_void_p, c_int32]),
    "session_get_stream_remote_window_size": (c_int32, [c_void_p, c_int32]),
    "session_mem_recv": (c_ssize_t, [c_void_p, c_char_p, c_size_t]),
    "session_mem_send": (c_ssize_t, [c_void_p, POINTER(c_void_p)]),
    "session_set_local_window_size": (c_int, [c_void_p, c_uint8, c_int32, c_int32]),
    "session_want_read": (c_int, [c_void_p]),
    "submit_data": (c_int, [c_void_p, c_uint8, c_int32, POINTER(DataProvider)]),
    "submit_headers": (c_int32, [c_void_p, c_uint8, c_int32, c_void_p, POINTER(HeaderField), c_size_t, c_void_p]),
    "submit_ping": (c_int, [c_void_p, c_uint8, c_char_p]),
    "submit_rst_stream": (c_int, [c_void_p, c_uint8, c_int32, c_uint32]),
    "submit_settings": (c_int, [c_void_p, c_uint8, POINTER(Setting), c_size_t]),
}
"""The result type and parameter types of each function, by its name without the prefix `nghttp2_`."""


@cache
def load_library() -> ctypes.PyDLL:
    """Load libnghttp2 and declare its functions. Raises `LibraryUnavailable`, and tries again on the next call."""
    try:
        library = ctypes.PyDLL(LIBRARY_NAME)  # keeps the GIL: no call blocks, and most call back into Python
        for name, (result, parameters) in _SIGNATURES.items():
            function = getattr(library, f"nghttp2_{name}")
            function.restype = result
            function.argtypes = parameters
    except (OSError, AttributeError) as error:
        raise LibraryUnavailable(f"the ingress cannot use HTTP/2 or gRPC without libnghttp2 ({error})") from error
    return library
