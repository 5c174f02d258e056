"""The stages of reading data: sources to files, bytes to text, text to records, and records to what is trained on."""
