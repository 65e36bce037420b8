"""The parsers and checks of the lower layers with which adapters read their settings."""

from replidict.calls.arguments import prefixes_to_copy as prefixes_to_copy
from replidict.calls.arguments import seconds_of as seconds_of
from replidict.calls.prefetch import BATCH_MAX as BATCH_MAX
from replidict.calls.prefetch import Prefetched as Prefetched
from replidict.calls.prefetch import Prefetcher as Prefetcher
from replidict.calls.quotas import max_bytes_of as max_bytes_of
from replidict.fsm.access.rights import outermost as outermost
from replidict.fsm.access.rights import redacted as redacted
from replidict.fsm.key_range import common_prefix as common_prefix
from replidict.options import OPTION_TYPES as OPTION_TYPES
from replidict.options import parse_boolean as parse_boolean
from replidict.options import parse_duration as parse_duration
from replidict.options import parse_option as parse_option
from replidict.options import warn_of_missing_unit as warn_of_missing_unit
from replidict.prefixes import check_complete as check_complete
from replidict.runtime import wall_times as wall_times
from replidict.runtime.operating_system import SECONDS_MAX as SECONDS_MAX
from replidict.runtime.operating_system import path_in_url as path_in_url
from replidict.runtime.operating_system import signal_self as signal_self
from replidict.runtime.operating_system import system_timeout as system_timeout
from replidict.security.secrets import read_secret as read_secret
from replidict.security.secrets import token_text as token_text
from replidict.security.secrets import why_not_read as why_not_read
from replidict.storage.archive.urls import without_credentials as without_credentials
from replidict.text import printable as printable
