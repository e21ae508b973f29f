-- Sample data, which a user drops later.
CREATE TABLE samples (id int);
