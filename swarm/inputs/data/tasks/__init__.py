"""Decide which task a table describes.

The result is stored as `[data.columns]`, so unlike the readers, these rules are free to improve.

sample        rows from the whole training split, whatever their order
profile       what each column holds
names         what a column's name suggests
prediction    how well columns predict one another
ranking       the columns that may be the answer
guessing      the columns of the task, and any doubt about them
pairs         the columns of preference pairs
kinds         whether the task has labels, answers, pairs or text
placeholders  the values that stand for "no label"
settling      the task of data that is read without a user to ask
"""
