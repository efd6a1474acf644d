"""The words that a message about tasks must not use."""

import re

EVENT_WORDS = re.compile(r"\b(bots?|effects?|drain\w*|letters?|lettered|replay\w*|sweep)\b|#task", re.IGNORECASE)
