"""Give a run file an owner."""


def security_table(owner_key):
    return f'\n[security]\nowner_key = "{owner_key}"\n'
