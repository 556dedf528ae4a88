//! A small revised simplex solver for the master problem of column generation.
//!
//! Guarantees: it maintains a feasible basis and its inverse, and [`Simplex::enter`] performs one
//! pivot. Equal inputs give equal pivots: the lowest row wins ties, and only `f64` addition,
//! multiplication, division and comparison are used, which round identically on every platform.
//!
//! Does not: search for columns (the caller prices them) or prove optimality. Rounding errors can
//! make prices slightly worse, but never make a placement illegal, because prices only rank hosts.
//!
//! Source: revised simplex with an explicit inverse (Chvátal, "Linear Programming", 1983, chapters
//! 7 and 13). With about thirty rows, a pivot takes a microsecond.

/// Tolerance below which a value is treated as zero.
const EPSILON: f64 = 1e-9;

/// A linear maximisation problem with equality constraints and a feasible basis.
#[derive(Clone, Debug)]
pub struct Simplex {
    rows: usize,
    /// Inverse of the basis matrix, in row-major order.
    inverse: Vec<f64>,
    /// Objective coefficient of each row's basic variable.
    objective: Vec<f64>,
    /// Value of each row's basic variable.
    level: Vec<f64>,
}

impl Simplex {
    /// Starts from the basis with the given row-major inverse. All objective coefficients are zero.
    pub fn new(inverse: Vec<f64>, level: Vec<f64>) -> Simplex {
        let rows = level.len();
        assert_eq!(inverse.len(), rows * rows, "the inverse matrix must be square");
        Simplex { rows, inverse, objective: vec![0.0; rows], level }
    }

    /// Returns the dual price of each row.
    pub fn duals(&self) -> Vec<f64> {
        let mut duals = vec![0.0; self.rows];
        for (row, coefficient) in self.objective.iter().enumerate() {
            if *coefficient == 0.0 {
                continue;
            }
            let line = &self.inverse[row * self.rows..][..self.rows];
            for (dual, entry) in duals.iter_mut().zip(line) {
                *dual += coefficient * entry;
            }
        }
        duals
    }

    /// Pivots `column`, with the given objective coefficient, into the basis. Returns false and
    /// changes nothing if the column is unbounded or numerically zero.
    pub fn enter(&mut self, column: &[f64], coefficient: f64) -> bool {
        let rows = self.rows;
        let direction: Vec<f64> = (0..rows)
            .map(|row| {
                let line = &self.inverse[row * rows..][..rows];
                line.iter().zip(column).map(|(entry, of)| entry * of).sum()
            })
            .collect();
        let Some(leaving_row) = self.leaving(&direction) else { return false };
        let pivot = direction[leaving_row];
        for entry in &mut self.inverse[leaving_row * rows..][..rows] {
            *entry /= pivot;
        }
        self.level[leaving_row] /= pivot;
        let line = self.inverse[leaving_row * rows..][..rows].to_vec();
        let amount = self.level[leaving_row];
        for row in (0..rows).filter(|row| *row != leaving_row) {
            let factor = direction[row];
            if factor == 0.0 {
                continue;
            }
            for (entry, of) in self.inverse[row * rows..][..rows].iter_mut().zip(&line) {
                *entry -= factor * of;
            }
            // Clamp the basic variable at zero, because a rounding error could make it negative and
            // the simplex basis infeasible.
            self.level[row] = (self.level[row] - factor * amount).max(0.0);
        }
        self.objective[leaving_row] = coefficient;
        true
    }

    /// Selects the leaving row by the minimum ratio test. Ties are broken by the largest pivot, for
    /// numerical stability.
    fn leaving(&self, direction: &[f64]) -> Option<usize> {
        let mut best: Option<(f64, f64, usize)> = None;
        for (row, &step) in direction.iter().enumerate() {
            if step <= EPSILON {
                continue;
            }
            let ratio = self.level[row] / step;
            let better = match best {
                None => true,
                Some((least, pivot, _)) => {
                    ratio < least - EPSILON || (ratio <= least + EPSILON && step > pivot)
                }
            };
            if better {
                best = Some((ratio, step, row));
            }
        }
        best.map(|(_, _, row)| row)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_linear_programme_reaches_optimum() {
        // Maximise 3x + 5y subject to x <= 4, 2y <= 12 and 3x + 2y <= 18. The optimum is 36, at x =
        // 2 and y = 6.
        let identity = vec![1.0, 0.0, 0.0, 0.0, 1.0, 0.0, 0.0, 0.0, 1.0];
        let mut simplex = Simplex::new(identity, vec![4.0, 12.0, 18.0]);
        assert!(simplex.enter(&[0.0, 2.0, 2.0], 5.0));
        assert!(simplex.enter(&[1.0, 0.0, 3.0], 3.0));
        let duals = simplex.duals();
        let value = 4.0 * duals[0] + 12.0 * duals[1] + 18.0 * duals[2];
        assert!((value - 36.0).abs() < 1e-9, "{duals:?}");
        assert!((duals[1] - 1.5).abs() < 1e-9 && (duals[2] - 1.0).abs() < 1e-9, "{duals:?}");
    }

    #[test]
    fn unbounded_column_does_not_enter_basis() {
        let mut simplex = Simplex::new(vec![1.0], vec![1.0]);
        assert!(!simplex.enter(&[-1.0], 1.0));
        assert_eq!(simplex.duals(), vec![0.0]);
    }
}
