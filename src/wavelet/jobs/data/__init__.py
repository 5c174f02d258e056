"""The stages of reading a data file: bytes to text, text to records, and records to the columns that train."""
